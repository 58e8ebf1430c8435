"""Cases that call `join` and `finish`."""

import contextlib
import copy
import itertools

import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils import data
from torch.utils.checkpoint import checkpoint

import windlass
from differential.problem import (
    JOINED_BATCH,
    adam,
    batch_size,
    batches,
    dataset,
    distributed_validation_loss,
    loss,
    network,
    sgd,
    train,
    validation_loss,
)
from windlass.torch import finish, join


def fit(model, optimizer, loader, epochs=3, **options):
    """The plainest script, for cases that differ only in their model, optimizer or data."""
    train(model, optimizer, join(model, optimizer, loader, **options), epochs)
    finish(model)
    return {"model": model}


def fit_network(loader, **options):
    model = network()
    return fit(model, adam(model), loader, **options)


def fit_with(step, model=None, optimizer=None, loader=None, **options):
    """Trains for three epochs with a custom `step(model, optimizer, x, y)`."""
    model = network() if model is None else model
    optimizer = optimizer or sgd(model)
    loader = join(model, optimizer, batches(dataset(53)) if loader is None else loader, **options)
    for _ in range(3):
        for x, y in loader:
            step(model, optimizer, x, y)
    finish(model)
    return {"model": model}


# Changes to the model


def case_best_weights_are_restored():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    history = []
    for epoch in range(4):
        # The last epoch fits the wrong targets, so it is not the best one.
        train(model, optimizer, loader if epoch < 3 else ((x, -3 * y) for x, y in loader))
        history.append((validation_loss(model), epoch, copy.deepcopy(model.state_dict())))
    _, epoch, best = min(history)
    assert epoch < 3
    model.load_state_dict(best)
    finish(model)
    return {"model": model}


def case_weights_are_loaded_after_join():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    model.load_state_dict(network(seed=3).state_dict())
    train(model, optimizer, loader, epochs=2)
    finish(model)
    return {"model": model}


def case_parameters_get_new_storage():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    train(model, optimizer, loader)
    model.double().float()
    train(model, optimizer, loader)
    finish(model)
    return {"model": model}


def case_weights_are_clamped():
    def step(model, optimizer, x, y):
        train(model, optimizer, [(x, y)])
        for parameter in model.parameters():
            parameter.data.clamp_(-0.25, 0.25)

    return fit_with(step)


def case_a_layer_is_unfrozen():
    model = network()
    model[0].requires_grad_(False)
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    train(model, optimizer, loader)
    model[0].requires_grad_(True)
    train(model, optimizer, loader)
    model[2].requires_grad_(False)
    train(model, optimizer, loader)
    finish(model)
    return {"model": model}


def case_a_parameter_group_is_added():
    model = network()
    model[0].requires_grad_(False)
    optimizer = adam(model[2])
    loader = join(model, optimizer, batches())
    train(model, optimizer, loader)
    optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.005})
    train(model, optimizer, loader, epochs=2)
    finish(model)
    return {"model": model}


def case_a_layer_is_replaced():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    train(model, optimizer, loader)
    model[2] = network(seed=4)[2]
    train(model, adam(model), loader, epochs=2)
    finish(model)
    return {"model": model}


def case_exponential_moving_average():
    model = network()
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.8))
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    for _ in windlass.epochs(3, state=[average]):
        for batch in loader:
            train(model, optimizer, [batch])
            average.update_parameters(model)
    model.load_state_dict(average.module.state_dict())
    finish(model)
    return {"model": model, "average": average}


def case_a_copy_made_after_join_is_a_teacher():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    train(model, optimizer, loader)
    teacher = copy.deepcopy(model).requires_grad_(False)
    train(model, optimizer, ((x, (y + teacher(x)) / 2) for x, y in loader))
    finish(model)
    return {"model": model, "teacher": teacher}


def case_folds_of_different_shapes():
    results = {}
    for fold, width in enumerate([3, 9]):
        torch.manual_seed(fold)
        model = nn.Sequential(nn.Linear(5, width), nn.Tanh(), nn.Linear(width, 1))
        results[f"fold {fold}"] = fit(model, adam(model), batches(dataset(seed=fold)))["model"]
    return results


def case_the_same_model_is_fine_tuned():
    model = network()
    fit(model, adam(model), batches())
    model[0].requires_grad_(False)
    return fit(model, sgd(model[2]), batches(dataset(29, seed=2)))


# Optimizers and schedulers


def case_optimizer_state_is_readable():
    model = network()
    optimizer = adam(model)
    fit(model, optimizer, batches())
    state = optimizer.state_dict()["state"]
    return {f"{index}.{key}": value for index in range(4) for key, value in state[index].items()}


def case_optimizer_state_is_rewound():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    train(model, optimizer, loader)
    state = copy.deepcopy(optimizer.state_dict())
    train(model, optimizer, loader)
    optimizer.load_state_dict(state)
    train(model, optimizer, loader)
    finish(model)
    return {"model": model}


def case_the_optimizer_is_replaced():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches())
    train(model, optimizer, loader)
    train(model, sgd(model), loader, epochs=2)
    finish(model)
    return {"model": model}


def case_adagrad():
    model = network()
    return fit(model, torch.optim.Adagrad(model.parameters(), lr=0.1, eps=1e-4), batches())


def case_warmup_from_zero():
    model = network()
    optimizer = adam(model)
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 6))

    def step(model, optimizer, x, y):
        train(model, optimizer, [(x, y)])
        scheduler.step()

    return fit_with(step, model, optimizer, scheduler=scheduler)


def case_plateau_scheduler_and_early_stopping():
    model = network()
    optimizer = adam(model, lr=0.05)
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.2)
    loader = join(model, optimizer, batches())
    losses = []
    for _ in windlass.epochs(20, state=[losses]):
        train(model, optimizer, loader)
        losses.append(distributed_validation_loss(model))
        scheduler.step(losses[-1])
        if optimizer.param_groups[0]["lr"] < 0.01:
            break
    finish(model)
    assert len(losses) < 20
    return {"model": model, "losses": losses}


def case_gan():
    generator, critic = network(), network(seed=1, inputs=1)
    optimizers = adam(generator), adam(critic)
    loader = join([generator, critic], list(optimizers), batches(dataset(53)))
    train_gan(generator, critic, *optimizers, loader)
    finish([generator, critic])
    return {"generator": generator, "critic": critic}


def train_gan(generator, critic, generator_optimizer, critic_optimizer, loader):
    softplus = nn.functional.softplus
    for _ in range(3):
        for noise, real in loader:
            fake = generator(noise)
            critic_optimizer.zero_grad()
            softplus(-critic(real)).mean().backward()
            softplus(critic(fake.detach())).mean().backward()
            critic_optimizer.step()
            generator_optimizer.zero_grad()
            softplus(-critic(fake)).mean().backward()
            generator_optimizer.step()


def closure_step(model, optimizer, x, y):
    def closure():
        optimizer.zero_grad()
        value = loss(model, x, y)
        value.backward()
        return value

    optimizer.step(closure)


def case_closure():
    return fit_with(closure_step)


def case_lbfgs():
    torch.manual_seed(0)
    model = nn.Linear(5, 1)
    optimizer = torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3, history_size=3)
    return fit_with(closure_step, model, optimizer, batches())


def case_lbfgs_with_line_search():
    # The line search decides from the loss that the closure returns, which differs between workers.
    torch.manual_seed(0)
    model = nn.Linear(5, 1)
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=2, line_search_fn="strong_wolfe")
    return fit_with(closure_step, model, optimizer, batches(dataset(JOINED_BATCH * 2)))


def case_sharpness_aware_minimization():
    def step(model, optimizer, x, y):
        optimizer.zero_grad()
        loss(model, x, y).backward()
        parameters = list(model.parameters())
        norm = torch.cat([parameter.grad.flatten() for parameter in parameters]).norm()
        ascent = [0.05 * parameter.grad / norm for parameter in parameters]
        for parameter, change in zip(parameters, ascent, strict=True):
            parameter.data += change
        optimizer.zero_grad()
        loss(model, x, y).backward()
        for parameter, change in zip(parameters, ascent, strict=True):
            parameter.data -= change
        optimizer.step()

    return fit_with(step)


# Gradients


def case_gradient_norm_is_clipped():
    norms = []

    def step(model, optimizer, x, y):
        optimizer.zero_grad()
        loss(model, x, y).backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), 0.5).item())
        optimizer.step()

    return {**fit_with(step), "norms": norms}


def case_a_scaler_skips_an_overflow_on_one_worker():
    scaler = torch.amp.GradScaler(torch.get_default_device().type, init_scale=1024, growth_interval=3)
    overflowing = dataset(53)
    overflowing.tensors[1][20] = 1e38

    def step(model, optimizer, x, y):
        optimizer.zero_grad()
        scaler.scale(loss(model, x, y)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1)
        scaler.step(optimizer)
        scaler.update()

    return {**fit_with(step, loader=batches(overflowing)), "scale": scaler.get_scale()}


def case_gradients_are_set_by_hand():
    def step(model, optimizer, x, y):
        gradients = torch.autograd.grad(loss(model, x, y), list(model.parameters()))
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()

    return fit_with(step)


def case_gradients_are_zeroed_in_place():
    def step(model, optimizer, x, y):
        loss(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)

    return fit_with(step)


def case_gradient_penalty():
    def step(model, optimizer, x, y):
        optimizer.zero_grad()
        x = x.clone().requires_grad_()
        (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
        (loss(model, x, y) + slope.square().sum(1).mean()).backward()
        optimizer.step()

    return fit_with(step)


def case_adversarial_examples():
    def step(model, optimizer, x, y):
        x = x.clone().requires_grad_()
        (model(x) - y).square().sum().backward()
        train(model, optimizer, [(x.detach() + 0.1 * x.grad, y)])

    return fit_with(step)


def case_reentrant_activation_checkpointing():
    def step(model, optimizer, x, y):
        optimizer.zero_grad()
        hidden = checkpoint(model[:2], x.clone().requires_grad_(), use_reentrant=True)
        nn.functional.mse_loss(checkpoint(model[2], hidden, use_reentrant=True), y).backward()
        optimizer.step()

    return fit_with(step)


def case_a_layer_is_shared_by_reentrant_segments():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 1))

    def step(model, optimizer, x, y):
        optimizer.zero_grad()
        hidden = model[:2](x)
        for reentrant in (True, False, True):
            hidden = checkpoint(model[:2], hidden, use_reentrant=reentrant)
        loss(model[2], hidden, y).backward()
        optimizer.step()

    return fit_with(step, model)


def accumulate(examples, context):
    model = network()
    optimizer = sgd(model)
    loader = join(model, optimizer, batches(dataset(examples)))
    for _ in range(3):
        for index, (x, y) in enumerate(loader):
            is_last = index % 3 == 2 or index == len(loader) - 1
            with contextlib.nullcontext() if is_last else context():
                (loss(model, x, y) / 3).backward()
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
    finish(model)
    return {"model": model}


def case_accumulation_with_an_uneven_last_batch():
    return accumulate(55, contextlib.nullcontext)


def case_no_sync_with_an_uneven_last_batch():
    return accumulate(55, windlass.torch.no_sync)


def case_no_sync_with_a_filler():
    return accumulate(49, windlass.torch.no_sync)


# Kinds of models


class Experts(nn.Module):
    """Routes rare examples to a second network, which most workers do not use in most steps."""

    def __init__(self):
        super().__init__()
        self.common, self.rare, self.unused = network(0), network(1), network(2)

    def forward(self, x):
        is_rare = x[:, :1] > 1.3
        return self.common(x) + is_rare * self.rare(x) if is_rare.any() else self.common(x)


def case_unused_parameters():
    # Weight decay would reveal a gradient of 0 in place of None.
    model = Experts()
    return fit(model, torch.optim.AdamW(model.parameters(), 0.02, eps=1e-4, weight_decay=0.5), batches())


def case_sparse_embeddings():
    torch.manual_seed(0)
    model = nn.Sequential(nn.EmbeddingBag(90, 5, sparse=True), network())
    tokens = data.TensorDataset(torch.randint(90, (53, 3)), dataset(53).tensors[1])
    optimizers = [torch.optim.SparseAdam(model[0].parameters(), lr=0.05, eps=1e-4), adam(model[1])]
    loader = join(model, optimizers, batches(tokens))
    for _ in range(3):
        for x, y in loader:
            model.zero_grad()
            loss(model, x, y).backward()
            for optimizer in optimizers:
                optimizer.step()
    finish(model)
    return {"model": model}


def case_tied_weights():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 1))
    model[2].weight = model[0].weight
    return fit(model, adam(model), batches())


class Rotation(nn.Module):
    def __init__(self):
        super().__init__()
        self.factor = nn.Parameter(torch.polar(torch.ones(5), torch.arange(5.0)))

    def forward(self, x):
        return (torch.complex(x, x.flip(1)) * self.factor).real


def case_complex_weights():
    model = nn.Sequential(Rotation(), network())
    return fit(model, sgd(model), batches(dataset(53)))


def case_float64_weights():
    model = network().double()
    model[0].bias.requires_grad_(False).add_(1e-9 * (1 + windlass.rank()))
    fit(model, sgd(model), batches(data.TensorDataset(*(tensor.double() for tensor in dataset(53).tensors))))
    # Gradients are sent as float32, but parameters must not be rounded to it.
    return {"model": model, "magnified": 1e6 * model[0].bias}


class Permutation(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("order", torch.arange(5).roll(windlass.rank() + 1))
        self.register_buffer("mask", torch.arange(5) != windlass.rank())
        self.register_buffer("hash_seed", torch.tensor(2**60 + 1 + windlass.rank()))

    def forward(self, x):
        return x[:, self.order] * self.mask


def case_every_tensor_starts_as_on_rank_0():
    model = nn.Sequential(Permutation(), network(seed=windlass.rank()))
    model[1][0].requires_grad_(False)
    return fit(model, adam(model), batches())


def case_running_means_are_averaged():
    # Batch statistics are per worker, so only the running mean has an oracle, and the loss must not use it.
    model = nn.ModuleDict({"network": network(), "norm": nn.BatchNorm1d(5, affine=False)})

    def step(model, optimizer, x, y):
        model.norm(x)
        train(model.network, optimizer, [(x, y)])

    fit_with(step, model, loader=batches(dataset(51)))
    return {
        "network": model.network,
        "mean": model.norm.running_mean,
        "count": model.norm.num_batches_tracked,
    }


def case_lazy_layers():
    torch.manual_seed(0)
    model = nn.Sequential(nn.LazyLinear(7), nn.Tanh(), nn.LazyLinear(1))
    model(torch.zeros(1, 5))
    return fit(model, adam(model), batches())


def case_spectral_normalization():
    model = network()
    nn.utils.parametrizations.spectral_norm(model[0])
    return fit(model, sgd(model), batches(dataset(49)))


def case_a_parameter_of_the_loss():
    model = network()
    log_variance = nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([*model.parameters(), log_variance], lr=0.05)

    def step(model, optimizer, x, y):
        optimizer.zero_grad()
        (loss(model, x, y) / log_variance.exp() + log_variance).backward()
        optimizer.step()

    return {**fit_with(step, model, optimizer), "log_variance": log_variance}


# Data


def case_one_example_is_left_over():
    return fit_network(batches(dataset(49)))


def case_fewer_examples_than_workers():
    return fit_network(batches(dataset(1)))


def case_shuffle():
    return fit_network(batches(dataset(53), shuffle=True))


def case_shuffle_with_a_generator():
    generator = torch.Generator(torch.get_default_device()).manual_seed(5)
    return fit_network(batches(dataset(53), shuffle=True, generator=generator))


def case_drop_last():
    return fit_network(batches(dataset(57), shuffle=True, drop_last=True))


def case_loader_processes():
    return fit_network(batches(dataset(53), shuffle=True, num_workers=2, persistent_workers=True))


def case_weighted_sampler():
    return fit_network(batches(sampler=data.WeightedRandomSampler(torch.arange(1.0, 49), 41)))


class Curriculum(data.Sampler):
    """Yields more examples in each epoch."""

    epoch = 0

    def __len__(self):
        return 17 + 11 * self.epoch

    def __iter__(self):
        return reversed(range(len(self)))


def case_a_custom_sampler_changes_its_length():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches(sampler=Curriculum()))
    for epoch in range(3):
        loader.sampler.epoch = epoch
        train(model, optimizer, loader)
    finish(model)
    return {"model": model}


def case_batch_sampler_with_varying_sizes():
    # One process joins six of these pieces into a batch, and each of n workers joins 6 / n.
    pieces = torch.arange(57).split([1, 4, 2, 7, 1, 3, 5, 1, 1, 2, 9, 3, 6, 2, 4, 6])
    count = 6 // windlass.world_size()
    indices = [torch.cat(pieces[start : start + count]).tolist() for start in range(0, len(pieces), count)]
    return fit_network(data.DataLoader(dataset(57), batch_sampler=indices))


def case_a_sampler_yields_whole_batches():
    sampler = data.BatchSampler(data.SequentialSampler(range(55)), batch_size(), drop_last=False)
    return fit_network(data.DataLoader(dataset(55), sampler=sampler, batch_size=None))


def case_batches_are_time_major_dictionaries():
    def collate(examples):
        x, y = data.default_collate(examples)
        return {"x": x.T, "y": y.T}

    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches(dataset(55), collate_fn=collate))
    for _ in range(3):
        train(model, optimizer, ((batch["x"].T, batch["y"].T) for batch in loader))
    finish(model)
    return {"model": model}


class Stream(data.IterableDataset):
    def __init__(self, examples):
        self.examples = dataset(examples)

    def __iter__(self):
        return zip(*self.examples.tensors, strict=True)


def case_iterable_dataset():
    return fit_network(batches(Stream(55)))


def case_iterable_dataset_with_a_filler():
    return fit_network(batches(Stream(49)))


def case_a_list_of_batches():
    return fit_network(list(batches(dataset(55))))


def case_distributed_sampler():
    model = network()
    optimizer = adam(model)
    examples = dataset(54)
    sampler = data.DistributedSampler(examples, num_replicas=windlass.world_size(), rank=windlass.rank())
    loader = join(model, optimizer, batches(examples, sampler=sampler))
    for epoch in range(3):
        sampler.set_epoch(epoch)
        train(model, optimizer, loader)
    finish(model)
    return {"model": model}


def case_sharded_arrays():
    # Each step uses all examples, so it does not matter which worker has which.
    examples = data.TensorDataset(*windlass.shard(*dataset(203).tensors))
    return fit_network(data.DataLoader(examples, batch_size=203), epochs=6)


def case_data_that_the_script_partitions():
    own = data.Subset(dataset(49), range(windlass.rank(), 49, windlass.world_size()))
    return fit_network(batches(own), partition=False)


def case_the_length_of_the_loader_counts_fillers():
    model = network()
    optimizer = adam(model)
    own = data.Subset(dataset(49), range(windlass.rank(), 49, windlass.world_size()))
    loader = join(model, optimizer, batches(own), partition=False)
    length = len(loader)
    train(model, optimizer, loader)
    finish(model)
    return {"model": model, "length": length}


def case_evaluation_sees_all_training_data():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches(dataset(53)))
    errors = []
    for _ in range(3):
        train(model, optimizer, loader)
        with torch.no_grad():
            errors.append(sum((model(x) - y).square().sum().item() for x, y in loader) / 53)
    finish(model)
    return {"model": model, "errors": errors}


def case_a_batch_is_inspected_and_epochs_are_cut_short():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches(shuffle=True))
    next(iter(loader))
    for _ in range(3):
        train(model, optimizer, itertools.islice(loader, 3))
    finish(model)
    return {"model": model}


def case_steps_cycle_through_the_loader():
    model = network()
    optimizer = adam(model)
    loader = join(model, optimizer, batches(dataset(53), shuffle=True))
    stream = itertools.chain.from_iterable(itertools.repeat(loader))
    for _ in windlass.steps(13):
        train(model, optimizer, [next(stream)])
    finish(model)
    return {"model": model}


def case_no_loader():
    model = network()
    optimizer = adam(model)
    join(model, optimizer)
    for step in range(10):
        own = dataset(JOINED_BATCH, seed=step)[windlass.rank() :: windlass.world_size()]
        train(model, optimizer, [own])
    finish(model)
    return {"model": model}
