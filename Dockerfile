# An image with the Windlass programs and the Python package. See examples/kubernetes/README.md.
#
#   docker build --tag windlass .
#   docker run --rm windlass windlass train

FROM rust:1.100-bookworm AS build
# The base image's release determines the version of pip.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends python3-pip \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
RUN python3 -m pip wheel --no-cache-dir --no-deps --wheel-dir /wheels .

# The wheel is linked against the build stage's glibc, so both stages use the same Debian release.
FROM python:3.12-slim-bookworm
RUN --mount=type=bind,from=build,source=/wheels,target=/wheels \
    pip install --no-cache-dir /wheels/*.whl
RUN useradd --uid 1000 --create-home windlass && install --directory --owner windlass /app
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 1000
WORKDIR /app
CMD ["windlass", "--help"]
