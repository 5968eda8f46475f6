"""Operations that change the addresses of hosts."""
