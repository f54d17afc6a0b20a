"""The private names of other libraries that Weft relies on, declared per feature.

A library may rename such a name in any release. Code that reads it with a default, assigns to it or overrides it would
then train differently without an error. Each ``Feature`` therefore lists its names, and calls ``require()`` before its
first use. tests/internals/test_declarations.py fails if the source uses a private name that no feature lists.

Importing this package imports none of those libraries.
"""
