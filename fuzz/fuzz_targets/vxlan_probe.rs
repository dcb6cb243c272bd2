#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| weave_datapath::fuzz::vxlan_probe(bytes));
