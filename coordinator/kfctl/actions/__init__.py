"""What each command does. Options and help are in kfctl.commands."""
