"""Times the model of `../table_steps.py` under ParameterServerStrategy, with one server and two workers.

python table_steps.py STEPS_PER_CALL ROWS STEPS
"""

import os
import sys
import tempfile
import time

import tensorflow as tf
from cluster import Cluster

DIM, BATCH, FEATURES, WARM_UP_STEPS, WORKERS, LR = 16, 256, 8, 200, 2, 0.1


def seconds_per_step(cluster: Cluster, steps_per_call: int, rows: int, steps: int) -> float:
    """Returns the time in which each worker takes one asynchronous step."""
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(
        tf.train.ClusterSpec(cluster.spec), task_type="chief", task_id=0, rpc_layer="grpc"
    )
    strategy = tf.distribute.ParameterServerStrategy(resolver)
    coordinator = tf.distribute.coordinator.ClusterCoordinator(strategy)
    with strategy.scope():
        shapes = [rows, DIM], [DIM * FEATURES, 1], [1]
        table, weight, bias = (tf.Variable(tf.random.uniform(shape, -0.05, 0.05)) for shape in shapes)

    @tf.function(autograph=False)
    def train() -> None:
        for _ in range(steps_per_call):
            ids = tf.random.uniform([BATCH, FEATURES], maxval=rows, dtype=tf.int64)
            # The server gathers and scatters, so only the batch's rows are sent.
            vectors, w, b = table.sparse_read(ids), weight.read_value(), bias.read_value()
            error = tf.reshape(vectors, [BATCH, -1]) @ w + b - tf.cast(ids[:, :1] % 2, tf.float32)
            updates = tf.gradients(LR * tf.reduce_mean(tf.square(error)), [vectors, w, b])
            tf.raw_ops.ResourceScatterSub(resource=table.handle, indices=ids, updates=updates[0])
            weight.assign_sub(updates[1], read_value=False)
            bias.assign_sub(updates[2], read_value=False)

    for count in WARM_UP_STEPS, steps:
        began, calls = time.perf_counter(), max(count // steps_per_call, 1)
        for _ in range(WORKERS * calls):
            coordinator.schedule(train)
        coordinator.join()
    return (time.perf_counter() - began) / (calls * steps_per_call)


if __name__ == "__main__":
    os.environ["GRPC_FAIL_FAST"] = "use_caller"
    with tempfile.TemporaryDirectory() as logs:
        processes = Cluster(WORKERS, 0, logs)
        try:
            print(
                f"seconds per step: {seconds_per_step(processes, *map(int, sys.argv[1:])):.6f};", flush=True
            )
        finally:
            processes.end()
    # On a normal exit, TensorFlow would try to reach the processes that are gone.
    os._exit(0)
