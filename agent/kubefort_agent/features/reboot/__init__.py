"""Update the host's packages, and reboot it."""
