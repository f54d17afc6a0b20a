"""Differential privacy (noise, accounting and the ledger) and secure aggregation."""
