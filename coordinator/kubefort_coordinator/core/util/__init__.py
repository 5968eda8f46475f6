"""Small utilities that depend on no other coordinator package."""
