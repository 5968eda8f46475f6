"""The virtual IP, Service addresses, BGP, and the routes of the pod network."""
