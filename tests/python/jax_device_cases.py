"""JAX scripts for two workers with four devices each. The arguments name the cases to run."""

import contextlib
import sys

import faults
import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import windlass.jax

RANK = windlass.rank()
MESH = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
SPLIT, WHOLE = NamedSharding(MESH, P("data")), NamedSharding(MESH, P())
RAMP = np.arange(8, dtype=np.float32)


def assert_sharded(array, sharding, expected):
    assert array.sharding.is_equivalent_to(sharding, array.ndim), array.sharding
    np.testing.assert_allclose(np.asarray(array, np.float32), expected, 1e-6)


def average(tree):
    return windlass.jax.average(tree, examples=1 + 2 * RANK)


def sharded_gradients():
    share = windlass.jax.join(RAMP)
    own, mean = RAMP + 4 * RANK, RAMP + 3
    for kind in AxisType.Auto, AxisType.Explicit:
        mesh = jax.make_mesh((2, 2), ("data", "model"), axis_types=(kind, kind))
        shardings = [NamedSharding(mesh, spec) for spec in (P("data"), P(("data", "model")), P())]
        for context in contextlib.nullcontext, jax.set_mesh:
            with context(mesh):
                for function in average, jax.jit(average):
                    found = function([jax.device_put(own, sharding) for sharding in shardings])
                    for array, sharding in zip(found, shardings, strict=True):
                        assert_sharded(array, sharding, mean)
    stages = [jax.device_put(own, device) for device in jax.devices()[2:]]
    for array, stage in zip(average(stages), stages, strict=True):
        assert_sharded(array, stage.sharding, mean)
    share.finish(share(RAMP, 1))


def mapped_gradients():
    share = windlass.jax.join(RAMP)
    own = RAMP.reshape(4, 2) + 4 * RANK

    def shard_map(function):
        return jax.shard_map(function, mesh=MESH, in_specs=P("data"), out_specs=P("data"))

    for mapped in jax.pmap(average), shard_map(average), jax.jit(shard_map(jax.jit(average))):
        try:
            mapped(own)
        except windlass.Refused as error:
            assert "jax.pmap or shard_map" in str(error) and "\nhint: " in str(error)
        else:
            raise AssertionError("there was no error")

    # These follow the hint.
    def pmean(x):
        return jax.lax.pmean(x, "data")

    np.testing.assert_allclose(average(jax.pmap(pmean, "data")(own)), [[6, 7]] * 4)
    np.testing.assert_allclose(jax.jit(lambda x: average(shard_map(pmean)(x)))(own), [[6, 7]] * 4)
    np.testing.assert_allclose(jax.pmap(average)(own[:1]), [[3, 4]])
    share.finish(share(RAMP, 1))


def local_steps():
    """For fedavg with rounds of four steps."""
    step = jax.jit(lambda w: (w + 1 + 2 * RANK, w.sum()), donate_argnums=0)
    endings = [
        (lambda w: w, RAMP + 20),
        (jax.device_get, RAMP + 20),
        (jax.jit(lambda w: w, donate_argnums=0), RAMP + 20),
        # After an edit, the parameters of rank 0 are the result.
        (lambda w: w.at[5].set(0), (RAMP + 20) * (RAMP != 5)),
    ]
    for ending, expected in endings:
        share = windlass.jax.join(jax.device_put(RAMP, SPLIT))
        w = share.params
        for number in windlass.steps(10):
            w, loss = step(w)
            with jax.transfer_guard_device_to_host("allow" if number in (3, 7, 9) else "disallow_explicit"):
                w = share(w, examples=1, loss=loss)
        assert_sharded(share.finish(ending(w)), SPLIT, expected)


def restart():
    """Shards one parameter before it joins, and one afterward."""
    keys = jax.device_put(jax.random.split(jax.random.key(0), 4), SPLIT)
    share = windlass.jax.join({"early": jax.device_put(RAMP, SPLIT), "late": RAMP, "keys": keys})
    train = {
        "params": share.params | {"late": jax.device_put(share.params["late"], SPLIT)},
        "moment": jax.device_put(jnp.zeros(8, jnp.bfloat16), WHOLE),
    }
    for number in windlass.steps(12, state=[train]):
        params = train["params"]
        assert all(leaf.sharding.is_equivalent_to(SPLIT, 1) for leaf in params.values()), params
        assert train["moment"].sharding == WHOLE and train["moment"].dtype == jnp.bfloat16
        train["moment"] += 1
        train["params"] = share(params | {name: params[name] + 1 for name in ("early", "late")}, 1)
        faults.after_step(number)
    final = share.finish(train["params"])
    assert all(leaf.sharding.is_equivalent_to(SPLIT, 1) for leaf in final.values()), final
    faults.save({"late": final["late"] - RAMP, "moment": train["moment"].astype(float)})


for case in sys.argv[1:]:
    globals()[case]()
