"""Validation metrics and pictures."""
