"""Commands that deploy stacks from compose files, or take them over from Docker."""
