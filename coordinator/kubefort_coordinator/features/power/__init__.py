"""Switch hosts on and off through their BMCs, and fence those that are lost."""
