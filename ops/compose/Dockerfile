# One image for allocator, learner and producers. From the repository root:
#   docker build -f ops/compose/Dockerfile -t gvm-stream .
# torch brings its own CUDA libraries; the host needs the NVIDIA driver and its container toolkit.
FROM python:3.12-slim

# triton compiles kernels at run time.
RUN apt-get update \
    && apt-get install -y --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
RUN useradd --create-home --uid 1000 gvm \
    && install -d -o gvm -g gvm /runs /home/gvm/.cache /home/gvm/.local /home/gvm/.local/state

WORKDIR /app
COPY pyproject.toml README.md constraints-gpu.txt ./
COPY gvm_stream gvm_stream
COPY examples examples
COPY ops/grafana ops/grafana
COPY ops/prometheus ops/prometheus
RUN pip install --no-cache-dir -c constraints-gpu.txt '.[reasoning-gym,vllm]'
# Without nvcc, vLLM uses FlashInfer only if its kernels are there compiled. vLLM's own command for them needs a GPU.
RUN PIP_NO_CACHE_DIR=1 python -m flashinfer download-kernels

USER gvm
EXPOSE 5710 5711 9400
ENTRYPOINT ["gvm-stream"]
CMD ["--help"]
