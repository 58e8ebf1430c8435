//! Tests that `scripts/test.sh --all` adds.

mod torture;
