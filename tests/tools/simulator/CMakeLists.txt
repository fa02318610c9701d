# SPDX-License-Identifier: MIT
# Bad ranks in every phase of a collective, on virtual time: `make simulate`.
file(GLOB sources CONFIGURE_DEPENDS *.cpp)
list(FILTER sources EXCLUDE REGEX "(_test|/simulate)\\.cpp$")
add_library(simulator STATIC ${sources})
target_link_libraries(simulator PUBLIC test_support)
target_precompile_headers(simulator REUSE_FROM test_support)
byzccl_unity_build(16 simulator)
add_executable(simulate simulate.cpp)
compile_as_tests(simulate simulator)

# Groups that go on without lost ranks: `make simulate-losses`. The extension's own code, by which
# ranks meet and agree, runs here without torch.
set(emulators ${PROJECT_SOURCE_DIR}/tests/emulators)
file(GLOB sources CONFIGURE_DEPENDS losses/*.cpp ${emulators}/c10d_on_threads/*.cpp)
list(FILTER sources EXCLUDE REGEX "(_test|/simulate_losses)\\.cpp$")
set(survival_sources elastic/membership.cpp rendezvous/arrivals.cpp rendezvous/descriptors.cpp
  rendezvous/meeting.cpp rendezvous/rendezvous_store.cpp)
list(TRANSFORM survival_sources PREPEND ${PROJECT_SOURCE_DIR}/torch_ext/csrc/)
add_library(losses STATIC ${sources} ${survival_sources})
target_link_libraries(losses PUBLIC simulator)
target_include_directories(losses PUBLIC ${emulators})
target_include_directories(losses SYSTEM PUBLIC ${emulators}/c10d_on_threads/include)
target_precompile_headers(losses REUSE_FROM test_support)
byzccl_unity_build(16 losses)
add_executable(simulate_losses losses/simulate_losses.cpp)
compile_as_tests(simulate_losses losses)

select_tests(files . losses)
add_executable(simulator_tests ${files})
compile_as_tests(simulator_tests losses)
add_file_tests(simulator_tests FILES ${files} LABELS slow PROPERTIES COST 10)  # They are long, so they start early.
set_target_properties(simulate simulate_losses simulator_tests PROPERTIES
  RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/tests)

# `make nightly` plays many more seeds. With two ranks on each node, sketched sums take their other
# path.
set(seeds 400)
if(BYZCCL_SANITIZE)
  set(seeds 100)
endif()
math(EXPR twice "2 * ${seeds}")
add_test(NAME simulate COMMAND simulate 0:${seeds})
add_test(NAME simulate_nodes COMMAND simulate ${seeds}:${twice})
add_test(NAME simulate_losses COMMAND simulate_losses 0:${seeds})
# ASan's second stack for each thread would count toward the simulator's limit on memory.
set_tests_properties(simulate simulate_nodes simulate_losses PROPERTIES
  ENVIRONMENT ASAN_OPTIONS=detect_stack_use_after_return=0)
set_property(TEST simulate_nodes APPEND PROPERTY ENVIRONMENT LOCAL_WORLD_SIZE=2)
set_tests_properties(simulate simulate_nodes simulate_losses PROPERTIES TIMEOUT ${test_seconds} LABELS slow)
