"""The agents, which start a run's processes on the launcher's command. The launcher contains its own host's agent.

Any other is started by ssh, torchrun, srun, mpirun or a container runtime, and has one connection to the launcher.
Commands, events, the rendezvous and saved state all use that connection, so the hosts need no shared file system. Only
training traffic flows directly between the workers.
"""
