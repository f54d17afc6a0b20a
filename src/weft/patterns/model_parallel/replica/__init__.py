"""The part of a split model that one worker holds and trains."""
