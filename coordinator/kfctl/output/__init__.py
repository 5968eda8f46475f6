"""Text, tables and progress for the terminal."""
