"""Update and reboot hosts in a rollout, on request or on a schedule."""
