"""Bootstrap or adopt a cluster; join and reset hosts."""
