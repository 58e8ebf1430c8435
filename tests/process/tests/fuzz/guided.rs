//! Lets libFuzzer run the target that `WINDLASS_FUZZ_TARGET` names, and adds its examples to `WINDLASS_FUZZ_CORPUS`.

use std::path::Path;
use std::sync::LazyLock;

use crate::{Target, target};

static TARGET: LazyLock<Target> = LazyLock::new(|| target(&std::env::var("WINDLASS_FUZZ_TARGET").unwrap()));

fn save_examples() {
    let corpus = std::env::var_os("WINDLASS_FUZZ_CORPUS").unwrap();
    for (number, example) in (TARGET.examples)().iter().enumerate() {
        std::fs::write(Path::new(&corpus).join(format!("example-{number}")), example).unwrap();
    }
}

libfuzzer_sys::fuzz_target!(init: save_examples(), |input: &[u8]| {
    TARGET.run(input);
});
