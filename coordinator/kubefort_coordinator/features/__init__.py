"""The optional features. Each imports the core and `lifecycle`, and no other feature."""
