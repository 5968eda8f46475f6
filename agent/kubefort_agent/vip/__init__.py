"""kubefort-vip, the process that holds the virtual IP (VIP) of the Kubernetes API and the addresses of Services.

Read machine.py first, which is the VRRP state machine, and then loop.py, which connects it to the host. process.py
has the event loop. It runs loop.py (or anycast.py, with BGP) for the API's address, and services/loop.py for Services.

A "packed" address is 4 or 16 bytes. `now` and all deadlines are seconds on the clock of realtime.monotonic.
"""
