"""The VXLAN tunnel (RFC 7348) that carries the routed pod network between subnets.

A host has the device only while another host is no neighbor. The tunnel runs between the advertise addresses,
and carries both IP families. The device has the first address of each of the host's pod CIDRs, like the pod bridge.
"""

from typing import Literal

TunnelUse = Literal["", "receive", "send"]
"""What a host does with the tunnel: nothing, only accept packets, or also route pod traffic through it."""

DEVICE = "kubefort-vxlan"
PORT = 7447
"""The UDP port. It is not VXLAN's usual 4789, so that opening it in a firewall exposes no other tunnel of the host."""
VNI = 75
OVERHEAD = {4: 50, 6: 70}
"""IP version of the advertise addresses → the bytes that the tunnel adds to a packet."""
MIN_MTU = 1280
MAX_MTU = 1500
"""The limits of the device's MTU: the minimum of IPv6, and the largest default MTU of pods."""
