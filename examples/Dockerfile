# The commands shoal and git, for jobs and for CI. The context is the top directory of this checkout.
FROM python:3.13-slim
RUN apt-get update && apt-get install -y --no-install-recommends git && rm -rf /var/lib/apt/lists
COPY . /usr/src/shoal
RUN pip install --no-cache-dir /usr/src/shoal
