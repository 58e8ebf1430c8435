"""A Flower app. As a script, it runs in Flower's simulator."""

import client
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from workload import CLIENTS, STEPS

client_app, server_app = ClientApp(), ServerApp()


@client_app.train()
def train(message: Message, context: Context) -> Message:
    """Trains one client."""
    trained = client.train(message.content["arrays"].to_numpy_ndarrays(), context.node_config["partition-id"])
    reply = {"arrays": ArrayRecord(trained), "metrics": MetricRecord({"num-examples": client.EXAMPLES})}
    return Message(RecordDict(reply), reply_to=message)


@server_app.main()
def main(grid: Grid, _: Context) -> None:
    """Runs FedAvg with all clients."""
    strategy = FedAvg(fraction_evaluate=0, min_train_nodes=CLIENTS, min_available_nodes=CLIENTS)
    strategy.start(grid, ArrayRecord(client.parameters()), num_rounds=STEPS)


if __name__ == "__main__":
    from flwr.simulation import run_simulation

    # With the default of two CPUs per client, two cores would run only one client at a time.
    run_simulation(server_app, client_app, CLIENTS, backend_config={"client_resources": {"num_cpus": 1}})
