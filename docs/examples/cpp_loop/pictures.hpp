// SPDX-License-Identifier: MIT
// The pictures that cpp_loop learns: Fashion-MNIST, or others in the same kind of
// files.

#pragma once

#include <c10/util/safe_numerics.h>
#include <torch/types.h>
#include <zlib.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstdint>
#include <filesystem>
#include <memory>
#include <stdexcept>
#include <string>
#include <system_error>
#include <vector>

namespace example {

struct Pictures {
  torch::Tensor x;  // [count, 28 * 28] uint8
  torch::Tensor y;  // [count] int64, 0 to 9
};

/// Where Debian's package dataset-fashion-mnist puts its files.
const std::filesystem::path kDebian = "/usr/share/datasets/fashion-mnist";

/// Returns all bytes of a file, which may be compressed by gzip.
inline std::vector<std::uint8_t> read_bytes(const std::filesystem::path& path) {
  const std::unique_ptr<gzFile_s, int (*)(gzFile)> file(gzopen(path.c_str(), "rb"), &gzclose);
  if (!file) throw std::system_error(errno, std::generic_category(), path.string());
  std::vector<std::uint8_t> bytes;
  std::array<std::uint8_t, 1 << 16> piece;
  for (int count = 0; (count = gzread(file.get(), piece.data(), piece.size())) > 0;) {
    bytes.insert(bytes.end(), piece.begin(), piece.begin() + count);
  }
  int status = Z_OK;
  const char* const problem = gzerror(file.get(), &status);  // It begins with the path.
  if (status != Z_OK) throw std::runtime_error(problem);
  return bytes;
}

/// Reads an idx file of bytes: two zeros, the type 8, the number of sizes, the sizes as big-endian
/// 32-bit integers, and the values.
inline torch::Tensor read_idx(std::filesystem::path path, std::uint8_t dimensions) {
  if (!exists(path)) path += ".gz";
  std::vector<std::uint8_t> bytes = read_bytes(path);
  const std::array<std::uint8_t, 4> magic{0, 0, 8, dimensions};
  const std::size_t header = 4 + 4 * std::size_t{dimensions};
  if (bytes.size() < header || !std::equal(magic.begin(), magic.end(), bytes.begin())) {
    throw std::runtime_error(path.string() + " has no valid idx header");
  }
  std::vector<std::int64_t> sizes(dimensions);
  for (std::size_t i = 4; i < header; ++i) sizes[i / 4 - 1] = sizes[i / 4 - 1] * 256 + bytes[i];
  std::uint64_t count = 0;
  if (c10::safe_multiplies_u64(sizes, &count) || count != bytes.size() - header) {
    throw std::runtime_error(c10::str(path.string(), " has ", bytes.size() - header,
                                      " values, but its header says ", c10::IntArrayRef(sizes)));
  }
  return torch::from_blob(bytes.data() + header, sizes, torch::kUInt8).clone();
}

/// `part` is "train" or "t10k".
inline Pictures read_pictures(const std::filesystem::path& folder, const std::string& part) {
  const torch::Tensor x = read_idx(folder / (part + "-images-idx3-ubyte"), 3);
  const torch::Tensor y = read_idx(folder / (part + "-labels-idx1-ubyte"), 1);
  if (y.numel() == 0 || !x.sizes().equals({y.numel(), 28, 28}) || y.max().item<int>() > 9) {
    throw std::runtime_error(
        (folder / part).string() +
        "-* must have pictures of 28 x 28 pixels, each with a label from 0 to 9");
  }
  return {x.flatten(1), y.to(torch::kInt64)};
}

/// Ten pictures of noise, and noise on top: for machines without any files.
inline Pictures make_pictures(std::int64_t count) {
  auto same = at::detail::createCPUGenerator(7);
  const torch::Tensor classes = torch::randint(256, {10, 28 * 28}, same, torch::kFloat32);
  const torch::Tensor y = torch::arange(count) % 10;
  const torch::Tensor noise = torch::randint(256, {count, 28 * 28}, torch::kFloat32);
  return {(0.3 * classes.index_select(0, y) + 0.7 * noise).to(torch::kUInt8), y};
}

struct Data {
  Pictures train;
  Pictures test;
  std::string source;  // says where they come from
};

/// Reads the four idx files in `folder`. If that is empty, it reads Debian's or makes up pictures.
inline Data load_data(std::filesystem::path folder) {
  if (folder.empty() && !exists(kDebian)) {
    return {make_pictures(10'000), make_pictures(1000),
            "made-up pictures: Fashion-MNIST is not in " + kDebian.string() +
                ", and no folder was given"};
  }
  if (folder.empty()) folder = kDebian;
  return {read_pictures(folder, "train"), read_pictures(folder, "t10k"),
          "pictures of " + folder.string()};
}

inline torch::Tensor input(const torch::Tensor& pixels) {
  return pixels.to(torch::kFloat32) / 255 - 0.3;
}

/// Returns the share of the pictures whose class has the largest of their `outputs`.
inline double accuracy_of(const torch::Tensor& outputs, const Pictures& pictures) {
  return outputs.argmax(1).cpu().eq(pictures.y).to(torch::kFloat64).mean().item<double>();
}

}  // namespace example
