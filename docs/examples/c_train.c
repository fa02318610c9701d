// SPDX-License-Identifier: MIT
// A data-parallel training loop in C, with a thread for each GPU. It fits weights to a target by
// gradient descent, while the last rank sends corrupted gradients. To keep the example free of
// kernels, the host computes the gradients. With fewer than three GPUs it exits with status 77.

#include <byzccl/byzccl.h>
#include <cuda_runtime_api.h>
#include <nccl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>

enum { kCount = 1000, kSteps = 12, kMostRanks = 16 };

static int nranks;
static ncclUniqueId id;

static void check_nccl(ncclResult_t result) {
  if (result == ncclSuccess) return;
  fprintf(stderr, "%s: %s\n", ncclGetErrorString(result), byzcclGetLastError(NULL));
  exit(EXIT_FAILURE);
}

static void check_cuda(cudaError_t error) {
  if (error == cudaSuccess) return;
  fprintf(stderr, "%s\n", cudaGetErrorString(error));
  exit(EXIT_FAILURE);
}

static float target(int i) { return (float)(i % 7); }

typedef struct {
  int rank;
  float loss;
  int outlier;  // the rank that was flagged in the last step, or -1
} Worker;

static void* train(void* argument) {
  Worker* const worker = (Worker*)argument;
  float weights[kCount] = {0};
  float host[kCount];
  void* gradient;
  cudaStream_t stream;
  ncclComm_t nccl;
  check_cuda(cudaSetDevice(worker->rank));
  check_cuda(cudaMalloc(&gradient, sizeof host));
  check_cuda(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));
  check_nccl(ncclCommInitRank(&nccl, nranks, id, worker->rank));

  byzcclConfig_t config = BYZCCL_CONFIG_INITIALIZER;
  config.against = "faults";
  byzcclComm_t comm;
  check_nccl(byzcclCommInit(&comm, nccl, &config, stream));

  for (int step = 0; step < kSteps; ++step) {
    for (int i = 0; i < kCount; ++i) {
      const float noise = 0.001f * (float)((i + step + worker->rank) % 5 - 2);
      host[i] = worker->rank == nranks - 1 ? -1e6f : weights[i] - target(i) + noise;
    }
    check_cuda(cudaMemcpyAsync(gradient, host, sizeof host, cudaMemcpyHostToDevice, stream));
    // This was ncclAllReduce, with `nccl` in place of `comm`.
    check_nccl(byzcclAllReduce(gradient, gradient, kCount, ncclFloat32, ncclAvg, comm, stream));
    check_cuda(cudaMemcpyAsync(host, gradient, sizeof host, cudaMemcpyDeviceToHost, stream));
    check_cuda(cudaStreamSynchronize(stream));
    for (int i = 0; i < kCount; ++i) weights[i] -= 0.5f * host[i];
  }

  const byzcclReport_t* report;
  check_nccl(byzcclCommGetReport(comm, &report));
  worker->outlier = report->nFlagged == 1 ? report->flagged[0] : -1;
  check_nccl(byzcclCommDestroy(comm));

  for (int i = 0; i < kCount; ++i) {
    worker->loss += (weights[i] - target(i)) * (weights[i] - target(i)) / (float)kCount;
  }
  check_nccl(ncclCommDestroy(nccl));
  check_cuda(cudaStreamDestroy(stream));
  check_cuda(cudaFree(gradient));
  return NULL;
}

int main(void) {
  if (cudaGetDeviceCount(&nranks) != cudaSuccess || nranks < 3) {
    puts("nothing was run: tolerating a bad rank takes three GPUs");
    return 77;
  }
  if (nranks > kMostRanks) nranks = kMostRanks;
  check_nccl(ncclGetUniqueId(&id));
  Worker workers[kMostRanks];
  pthread_t threads[kMostRanks];
  for (int rank = 0; rank < nranks; ++rank) {
    workers[rank].rank = rank;
    workers[rank].loss = 0;
    if (pthread_create(&threads[rank], NULL, train, &workers[rank]) != 0) return EXIT_FAILURE;
  }
  int passed = 1;
  for (int rank = 0; rank < nranks; ++rank) {
    pthread_join(threads[rank], NULL);
    printf("rank %d: loss %.2g, outlier %d\n", rank, workers[rank].loss, workers[rank].outlier);
    passed = passed && workers[rank].loss < 1e-4f && workers[rank].outlier == nranks - 1;
  }
  return passed ? EXIT_SUCCESS : EXIT_FAILURE;
}
