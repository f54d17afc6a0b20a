"""Parameter server training: servers hold the parameters, and workers pull them and push gradients.

Terms used in this package:

- ``batch`` is the index of a global batch, and ``share`` is the index of a local batch within it.
- The ``version`` of the parameters is the number of updates applied to them.
- The coordinator (``lead``) is the server that assigns work to the workers.
- The coordinator closes a global batch once enough of its gradients have arrived. The batch then becomes an update.
"""

from weft.patterns.parameter_server.pattern import ParameterServer as ParameterServer
