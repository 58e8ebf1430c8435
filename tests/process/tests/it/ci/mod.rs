//! Tests that `scripts/test.sh --ci` adds.

mod ahead;
mod breaks;
mod buckets;
mod codecs;
mod collectives;
mod compare;
mod disks;
mod elastic;
mod federated;
mod going_on;
mod hosts;
mod join;
mod left_out;
mod limit;
mod overlap;
mod relay;
mod replicas;
mod study;
mod survive;
mod timing;
mod top;
