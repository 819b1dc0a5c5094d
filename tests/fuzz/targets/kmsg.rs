#![no_main]

use zvolt_kernel::fuzz;

libfuzzer_sys::fuzz_target!(|data: &[u8]| fuzz::kmsg(data));
