# SPDX-License-Identifier: MIT
# The test files that a build leaves out: under a sanitizer, and for another processor.

option(BYZCCL_QUICK_TESTS "Under a sanitizer, build only the tests that CI has time for" ON)
if(BYZCCL_QUICK_TESTS AND BYZCCL_SANITIZE STREQUAL "thread")
  set(only_threads TRUE)
endif()

# These run only code that other tests run as well.
set(never_sanitized conformance_test message_count_test golden_bits_test)

# Each of these takes from 15 seconds to many minutes under that sanitizer.
set(slow_under_asan block_test cuda_device_test device_contract_test fault_matrix_test
  fused_adds_test fused_collective_faults_test fused_faults_test losses_test
  nccl_collective_faults_test nccl_devices_test nccl_survival_test planned_test pre_aggregations_test
  ring_memory_test rules_test)
set(slow_under_tsan attack_transport_test beside_capture_test c_api_test collective_test device_contract_test
  fused_adds_test fused_collective_faults_test fused_collective_test fused_faults_test
  fused_in_place_test memory_test nccl_collective_faults_test nccl_collective_test
  nccl_devices_test nccl_sketched_test nccl_survival_test previous_output_test
  planned_test ring_memory_test)

# TSan runs the tests with threads. Here the emulator starts them, for the lanes of kernels.
set(threads_within fused_all_reduce_test fused_mixes_test pairwise_kernels_test
  result_check_kernels_test)
# Five only include a header of threaded code, and the ranks of two are processes.
set(without_threads centered_clipping_test mda_test projector_test threat_test votes_test
  fused_processes_test peer_memory_test)
# All ranks of these are fibers of a simulation. They take turns, so TSan can find no race.
list(APPEND without_threads altered_messages_test audited_test checked_liars_test checked_parts_test
  checked_voters_test circles_test equivocation_test failure_watch_test false_accusation_test
  healing_test large_groups_test layout_test mesh_test presence_test relays_test replayed_messages_test
  secrets_test witnesses_test)

# Whether a test runs threads of its own or ranks as threads, as its includes have it: its own, and
# those of the support that it includes.
function(runs_threads source result)
  set(${result} FALSE PARENT_SCOPE)
  file(STRINGS ${source} includes REGEX "^#include")
  if(includes MATCHES "<(thread|future|byzccl/(byzccl|communicator|node)\\.hpp)>")
    set(${result} TRUE PARENT_SCOPE)
    return()
  endif()
  foreach(include IN LISTS includes)
    if(include MATCHES "\"(tests/cuda/)?(support/[a-z_]+\\.hpp)\"")
      set(folder cpp)
      if(CMAKE_MATCH_1)
        set(folder cuda)
      endif()
      runs_threads(${CMAKE_CURRENT_FUNCTION_LIST_DIR}/${folder}/${CMAKE_MATCH_2} found)
      if(found)
        set(${result} TRUE PARENT_SCOPE)
        return()
      endif()
    endif()
  endforeach()
endfunction()

# Under qemu, only the results that could differ on another processor are tested: numbers, and ranks
# that exchange them.
set(on_other_processors aggregate centered_clipping collective columns combine_columns conformance
  contract dtype exchange far_distances float_mode hostile_distances instruction_sets mda node
  pairwise_distances pre_aggregate previous_output rule_properties rules scale select
  select_reference sha256 shared_mixes sketch weighted_sum)
list(TRANSFORM on_other_processors APPEND _test)

function(is_selected source result)
  set(${result} FALSE PARENT_SCOPE)
  cmake_path(GET source STEM name)
  if((CMAKE_CROSSCOMPILING AND NOT name IN_LIST on_other_processors)
     OR (BYZCCL_SANITIZE AND name IN_LIST never_sanitized))
    return()
  endif()
  if(only_threads)
    runs_threads(${source} threads)
    if(NOT (threads OR name IN_LIST threads_within) OR name IN_LIST without_threads
       OR name IN_LIST slow_under_tsan)
      return()
    endif()
  elseif(BYZCCL_QUICK_TESTS AND BYZCCL_SANITIZE AND name IN_LIST slow_under_asan)
    return()
  endif()
  set(${result} TRUE PARENT_SCOPE)
endfunction()

# Sets `result` to the files below these folders that match *_test.cpp and belong in this build.
function(select_tests result)
  list(TRANSFORM ARGN APPEND /*_test.cpp)
  file(GLOB sources CONFIGURE_DEPENDS ${ARGN})
  set(selected "")
  foreach(source IN LISTS sources)
    is_selected(${source} is_in)
    if(is_in)
      list(APPEND selected ${source})
    endif()
  endforeach()
  set(${result} ${selected} PARENT_SCOPE)
endfunction()
