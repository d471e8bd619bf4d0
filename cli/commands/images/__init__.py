"""Commands that build images, and exchange them with registries."""
