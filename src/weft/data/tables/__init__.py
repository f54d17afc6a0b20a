"""A reader for CSV files and spreadsheets that detects their encoding, separator, header and number format.

Do not add more heuristics here. An unusual file should raise a clear error that names the option to set.
"""
