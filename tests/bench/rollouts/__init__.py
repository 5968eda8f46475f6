"""make bench-rollouts: the real kfctl and coordinator change generated clusters that have a real control plane.

    generator, cases ─▶ scenario ─▶ cluster ─▶ history ─▶ judge

`cluster` runs one scenario with these parts: control_plane, hosts, kubelets, owners, operator and recorder.
A scenario upgrades its cluster, reboots it, or applies some of the `settings`.
"""
