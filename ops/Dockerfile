# A node, and every other `runstate` command:
#
#     docker build -f ops/Dockerfile -t runstate .
#
# The base is fixed by its digest, all packages by the hashes in pinned.txt and pinned-build.txt, so one commit gives one
# set of files. `make pins` renews the packages; the digest is that of the tag at https://hub.docker.com/_/python.
FROM python:3.13.18-slim-trixie@sha256:e48f59cdba69a3cbd9ed2cf0f348d90d45a8d350d98134cf1070bc106ee9ed90 AS python

FROM python AS build
WORKDIR /src
# The epoch is what files in wheels are dated: the earliest that they can be.
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore SOURCE_DATE_EPOCH=315532800
COPY ops/pinned.txt ops/pinned-build.txt ops/
RUN python -m pip install --quiet --no-deps --only-binary=:all: --require-hashes -r ops/pinned-build.txt \
    && python -m pip wheel --quiet --no-deps --no-build-isolation --only-binary=:all: --no-binary=pysyncobj \
        --require-hashes --wheel-dir /wheels -r ops/pinned.txt
COPY pyproject.toml README.md LICENSE ./
COPY statemachine statemachine
COPY cluster cluster
COPY api api
COPY sdk sdk
# Python files are compiled here, for whoever runs them can write nowhere: that would cost every start a second and more.
RUN python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir /wheels . \
    && python -m venv --without-pip /opt/runstate \
    && python -m pip --python /opt/runstate/bin/python install --quiet --no-deps --no-index --no-compile /wheels/*.whl \
    && /opt/runstate/bin/python -m compileall -q --invalidation-mode unchecked-hash /opt/runstate/lib

FROM python
COPY --from=build /opt/runstate /opt/runstate
# What a node imports of the standard library, which comes without compiled files.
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
# Whether it lives. Whether it serves is for balancers: `--ready`.
HEALTHCHECK --interval=15s --timeout=5s --start-period=60s CMD ["runstate", "node", "probe"]
ENTRYPOINT ["runstate"]
CMD ["node"]
