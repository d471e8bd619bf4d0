"""Lists what a stack remembers and what Shoal has guessed for it, for `shoal stack inspect`."""
