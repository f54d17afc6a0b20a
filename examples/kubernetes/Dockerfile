# Build it from the repository's root: docker build -f examples/kubernetes/Dockerfile -t IMAGE .
FROM python:3.11.14-slim-bookworm
COPY pyproject.toml README.md LICENSE /weft/
COPY src /weft/src
RUN pip install --no-cache-dir "/weft[tasks]"
# Copy your task's files here, and name the task in job.yaml.
WORKDIR /work
