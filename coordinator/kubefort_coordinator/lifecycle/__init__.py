"""What every cluster needs, in a directory for each subject. It imports the core, and no optional feature."""
