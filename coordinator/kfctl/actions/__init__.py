"""The implementation of each command. Options and help are in kfctl.commands."""
