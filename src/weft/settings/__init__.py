"""Declaration and parsing of the options of runs, tasks and patterns."""
