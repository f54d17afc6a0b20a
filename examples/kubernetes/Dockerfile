# Build it from the repository's root: docker build -f examples/kubernetes/Dockerfile -t IMAGE .
FROM python:3.11.14-slim-bookworm
COPY pyproject.toml README.md LICENSE /weft/
COPY src /weft/src
RUN pip install --no-cache-dir "/weft[tasks]"
# GKE mounts the NVIDIA driver's libraries here, and does not add them to the library path.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib:/usr/local/nvidia/lib64
# Copy your task's files here, and name the task in job.yaml.
WORKDIR /work
