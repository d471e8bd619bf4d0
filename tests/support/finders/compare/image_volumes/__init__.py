"""Life cycles of images with a VOLUME, compared with Compose and with two releases of Shoal."""
