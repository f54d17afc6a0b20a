"""Decentralized training: each peer trains its own model and averages it with its neighbors' models."""

from weft.patterns.gossip.pattern import Gossip

__all__ = ["Gossip"]
