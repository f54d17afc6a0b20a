"""The sections of the HTML report. Each module has a function that returns the HTML of one section."""
