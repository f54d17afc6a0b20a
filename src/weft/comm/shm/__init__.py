"""A shared-memory link for the ranks of one host, with no copies through the kernel.

Buffers from ``allocate`` have the same heap offset on every rank. An all-reduce of n bytes runs between two syncs. Rank
r reduces chunk r of all ranks in rank order, in cache-sized blocks, and writes each block back to every rank while it
is still cached. Each rank therefore reads and writes n bytes, regardless of the number of ranks. Small messages need
only one sync. Ordinary tensors go through a scratch area, which costs two more copies.

Synchronization relies only on store order: a rank stores its data and then its counter, so any rank that sees the
counter also sees the data. x86-64 guarantees this without fences (Intel SDM 3A, 8.2.2), but other architectures do not.
See ``supported``.

Start with region.py (memory layout), then read link.py (calls), sync.py (waiting and errors), plan.py (precomputed
copies) and arrays.py (reductions). Endpoints send large payloads through the same kind of region (endpoint.py).
"""

from weft.comm.shm.endpoint import ShmEndpoint
from weft.comm.shm.link import ShmLink
from weft.comm.shm.region import Region, supported

__all__ = ["Region", "ShmEndpoint", "ShmLink", "supported"]
