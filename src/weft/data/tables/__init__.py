"""The table reader. It detects encodings, separators, headers and number formats.

Do not add heuristics. An unusual file gets a clear error and an explicit option.
"""
