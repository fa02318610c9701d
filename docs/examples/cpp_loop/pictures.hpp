// SPDX-License-Identifier: MIT
// The pictures that cpp_loop and cpp_train learn: Fashion-MNIST, or others in the same kind of
// files.

#pragma once

#include <torch/types.h>

#include <array>
#include <cstdint>
#include <cstdio>
#include <filesystem>
#include <memory>
#include <stdexcept>
#include <string>
#include <vector>

namespace example {

struct Pictures {
  torch::Tensor x;  // [count, 28 * 28] uint8
  torch::Tensor y;  // [count] int64, 0 to 9
};

/// Where Debian's package dataset-fashion-mnist puts its files.
const std::filesystem::path kDebian = "/usr/share/datasets/fashion-mnist";

/// The bytes of an idx file behind its header, which is two zeros, the type 8, the number of sizes
/// and the sizes. The file may be packed by gzip.
inline std::vector<std::uint8_t> read_idx(const std::filesystem::path& folder, std::string name) {
  if (!exists(folder / name)) name += ".gz";
  if (!exists(folder / name)) {
    throw std::runtime_error("there is no " + name + " in " + folder.string());
  }
  const std::string command = "cd '" + folder.string() + "' && gzip -dcf " + name;
  const std::unique_ptr<FILE, int (*)(FILE*)> file(popen(command.c_str(), "r"), &pclose);
  std::vector<std::uint8_t> bytes;
  std::array<std::uint8_t, 1 << 16> piece;
  while (const std::size_t count = std::fread(piece.data(), 1, piece.size(), file.get())) {
    bytes.insert(bytes.end(), piece.begin(), piece.begin() + static_cast<std::ptrdiff_t>(count));
  }
  if (bytes.size() < 4 || bytes[2] != 8) throw std::runtime_error(name + " is no idx file");
  bytes.erase(bytes.begin(), bytes.begin() + 4 + 4 * bytes[3]);
  return bytes;
}

/// `part` is "train" or "t10k".
inline Pictures read_pictures(const std::filesystem::path& folder, const std::string& part) {
  auto x = read_idx(folder, part + "-images-idx3-ubyte");
  auto y = read_idx(folder, part + "-labels-idx1-ubyte");
  const auto count = static_cast<std::int64_t>(y.size());
  return {torch::from_blob(x.data(), {count, 28 * 28}, torch::kUInt8).clone(),
          torch::from_blob(y.data(), {count}, torch::kUInt8).to(torch::kInt64)};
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
