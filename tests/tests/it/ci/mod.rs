//! Tests that `scripts/test.sh --ci` adds.

mod federated;
