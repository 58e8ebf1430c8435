//! Tests that `scripts/test.sh --ci` adds.

mod congestion;
