"""What every host needs: the link to the coordinator, and the reconciler with its resources. Imports no feature."""
