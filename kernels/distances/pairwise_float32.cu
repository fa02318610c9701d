// SPDX-License-Identifier: MIT
// Instantiates the distance kernels for float32.
#include "kernels/distances/pairwise_launch.cuh"

namespace byzccl::kernels {

template void launch_pairs<float>(const Vectors&, const Strips&, double*, cudaStream_t);
template void launch_norms<float>(const Vectors&, const Strips&, double*, cudaStream_t);

}  // namespace byzccl::kernels
