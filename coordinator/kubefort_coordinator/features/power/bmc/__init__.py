"""Read and switch power through a BMC. Each call runs in a child process, because the libraries block."""
