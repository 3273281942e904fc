# The image runs a node by default, and can run any other `runstate` command. To build it:
#
#     docker build -f ops/Dockerfile -t runstate .
#
# The build is reproducible: the base image is pinned by digest, and all packages by the hashes in pinned.txt and
# pinned-build.txt. `make pins` updates the packages. Look up the tag's digest at https://hub.docker.com/_/python.
FROM python:3.15.1-slim-trixie@sha256:533b0b2f9b5d46fd097091cf826f27902f1d6c3bca714b6dc74551356aa97a51 AS python

FROM python AS build
WORKDIR /src
# SOURCE_DATE_EPOCH sets the file timestamps in wheels to 1980, the earliest date that ZIP supports.
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore SOURCE_DATE_EPOCH=315532800
COPY ops/pinned.txt ops/pinned-build.txt ops/
RUN python -m pip install --quiet --no-deps --only-binary=:all: --require-hashes -r ops/pinned-build.txt \
    && python -m pip wheel --quiet --no-deps --no-build-isolation --only-binary=:all: --no-binary=pysyncobj \
        --require-hashes --wheel-dir /wheels -r ops/pinned.txt
COPY pyproject.toml README.md LICENSE ./
COPY statemachine statemachine
COPY cluster cluster
COPY api api
COPY sdk/runstate sdk/runstate
# Precompile the bytecode. The runtime user cannot cache it, and compiling would add over a second to every start.
RUN python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir /wheels . \
    && python -m venv --without-pip /opt/runstate \
    && python -m pip --python /opt/runstate/bin/python install --quiet --no-deps --no-index --no-compile /wheels/*.whl \
    && /opt/runstate/bin/python -m compileall -q --invalidation-mode unchecked-hash /opt/runstate/lib

FROM python
COPY --from=build /opt/runstate /opt/runstate
# Compile the standard library modules that a node imports, because the base image has no bytecode.
RUN /opt/runstate/bin/python -c 'import uvloop, runstate_api.app, runstate_api.cli, runstate_cluster.node' \
    && install -d -m 700 -o 10001 -g 10001 /var/lib/runstate /etc/runstate
ENV PATH=/opt/runstate/bin:$PATH \
    RUNSTATE_NODE_DATA=/var/lib/runstate/data \
    RUNSTATE_NODE_LISTEN=0.0.0.0:7070 \
    RUNSTATE_NODE_LOG_FORMAT=json
USER 10001:10001
WORKDIR /var/lib/runstate
VOLUME /var/lib/runstate
EXPOSE 7070 7080
# Liveness check. For readiness, as a load balancer needs it, add `--ready`.
HEALTHCHECK --interval=15s --timeout=5s --start-period=60s CMD ["runstate", "node", "probe"]
ENTRYPOINT ["runstate"]
CMD ["node"]
