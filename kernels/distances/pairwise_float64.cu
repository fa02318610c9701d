// SPDX-License-Identifier: MIT
// Instantiates the distance kernels for float64.
#include "kernels/distances/pairwise_launch.cuh"

namespace byzccl::kernels {

template void launch_pairs<double>(const Vectors&, const Strips&, double*, cudaStream_t);
template void launch_norms<double>(const Vectors&, const Strips&, double*, cudaStream_t);

}  // namespace byzccl::kernels
