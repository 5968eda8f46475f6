"""make bench-rollouts: the real kfctl and coordinator upgrade or reboot generated clusters with a real control plane.

    generator, cases ─▶ scenario ─▶ cluster ─▶ history ─▶ judge

`cluster` runs one scenario with these parts: control_plane, hosts, kubelets, owners, operator and recorder.
"""
