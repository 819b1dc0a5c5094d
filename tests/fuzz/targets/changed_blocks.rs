#![no_main]

use zvolt::fuzz;

libfuzzer_sys::fuzz_target!(|data: &[u8]| fuzz::changed_blocks(data));
