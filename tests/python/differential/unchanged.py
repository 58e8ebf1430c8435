"""Cases that never call Windlass, for `python -m windlass`. Only their batch size depends on the workers."""

import copy

import torch
from torch import nn

from differential.joined import train_gan
from differential.problem import adam, batches, dataset, loss, network, sgd, train, validation_loss


def case_plain_loop():
    model = network()
    train(model, adam(model), batches(dataset(53), shuffle=True), epochs=3)
    return {"model": model}


def case_clipping_and_a_scheduler():
    model = network()
    optimizer = sgd(model)
    loader = batches(dataset(49))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for _ in range(3):
        for x, y in loader:
            optimizer.zero_grad()
            loss(model, x, y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
    return {"model": model}


def case_a_schedule_from_the_length_of_the_loader():
    model = network()
    optimizer = sgd(model)
    # Before the first step, only shuffling tells Windlass that a loader is for training.
    loader = batches(shuffle=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(loader))
    for _ in range(3):
        for batch in loader:
            train(model, optimizer, [batch])
            scheduler.step()
    return {"model": model}


def case_folds():
    results = {}
    for fold in range(2):
        model = results[f"fold {fold}"] = network(seed=fold)
        train(model, adam(model), batches(dataset(seed=fold)), epochs=2)
    return results


def case_a_new_loader_for_each_file():
    # The loaders are short-lived, so Python reuses their addresses.
    model = network()
    optimizer = sgd(model, lr=0.02)
    for file in range(30):
        train(model, optimizer, batches(dataset(24, seed=file)))
    return {"model": model}


def case_gan():
    generator, critic = network(), network(seed=1, inputs=1)
    train_gan(generator, critic, adam(generator), adam(critic), batches(dataset(53)))
    return {"generator": generator, "critic": critic}


def case_encoder_and_decoder_share_an_optimizer():
    encoder, decoder = network(), network(seed=1, inputs=1)
    optimizer = torch.optim.SGD([*encoder.parameters(), *decoder.parameters()], lr=0.1)
    train(lambda x: decoder(encoder(x)), optimizer, batches(), epochs=3)
    return {"encoder": encoder, "decoder": decoder}


def case_best_weights_are_restored():
    model = network()
    optimizer = adam(model)
    train(model, optimizer, batches(), epochs=2)
    best = copy.deepcopy(model.state_dict())
    train(model, optimizer, batches())
    model.load_state_dict(best)
    return {"model": model, "loss": validation_loss(model)}


def case_validation_under_no_grad_sees_all_data():
    model = network()
    optimizer = adam(model)
    loader, validation = batches(), batches(dataset(31, seed=1))
    errors = []
    for _ in range(3):
        train(model, optimizer, loader)
        with torch.no_grad():
            errors.append(sum((model(x) - y).square().sum().item() for x, y in validation) / 31)
    return {"model": model, "errors": errors}


def case_validation_with_gradients_enabled_sees_all_data():
    model = network()
    optimizer = adam(model)
    loader, validation = batches(), batches(dataset(31, seed=1))
    errors = []
    for _ in range(3):
        train(model.train(), optimizer, loader)
        model.eval()
        errors.append(sum((model(x) - y).square().sum().item() for x, y in validation) / 31)
    return {"model": model, "errors": errors}


def case_statistics_are_computed_before_training():
    loader = batches(dataset(53))
    mean = sum(x.sum(0) for x, _ in loader) / 53
    model = network()
    optimizer = adam(model)
    for _ in range(3):
        train(model, optimizer, ((x - mean, y) for x, y in loader))
    return {"model": model, "mean": mean}
