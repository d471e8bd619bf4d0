"""Commands that check, describe and clean up one machine."""
