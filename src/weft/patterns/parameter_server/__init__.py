"""Parameter server training: servers hold the parameters, and workers pull them and push gradients.

In this package, ``batch`` is the index of a global batch, and ``share`` is the index of a local batch within it. A
``version`` is a number of applied updates, and ``lead`` is the server that acts as the coordinator.
"""

from weft.patterns.parameter_server.pattern import ParameterServer as ParameterServer
