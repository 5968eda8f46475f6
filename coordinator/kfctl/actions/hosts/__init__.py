"""Remove, reboot, power, readdress and reset hosts."""
