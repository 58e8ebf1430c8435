//! Compares push-pulls of a whole model, update included, with bare quinn that exchanges the same bytes.

use std::time::Duration;

use clap::Parser;
use windlass_benches::bare;
use windlass_benches::machine::{CpuTicks, median, print_steal_since, spread};
use windlass_benches::setting::{Identities, fill, plan, serve};
use windlass_limit::{ExchangeTimes, PayloadSizes, measure_concurrently};
use windlass_worker::client::{BlockingClient, JoinOptions, Timeouts};

/// Measures push-pull over QUIC beside bare quinn, interleaved.
#[derive(Debug, Parser)]
struct Flags {
    /// The model whose values are exchanged.
    #[arg(long, default_value = "2nn")]
    model: String,
    /// Pairs of measurements: many short ones, since the speed of shared machines changes within seconds.
    #[arg(long, default_value_t = 100)]
    pairs: usize,
    /// Push-pulls of each client in one measurement.
    #[arg(long, default_value_t = 150)]
    exchanges: u64,
    /// Numbers of clients to measure with.
    #[arg(long, value_delimiter = ',', default_value = "1,2")]
    clients: Vec<u32>,
}

fn main() -> anyhow::Result<()> {
    windlass_process::configure_process();
    let flags = Flags::parse();
    let values = usize::try_from(plan(&flags.model, 1, 1)?.layout()?.total())?;
    println!(
        "push-pull of {values} f32 values, {} exchanges per client, {} pairs",
        flags.exchanges, flags.pairs
    );
    for &clients in &flags.clients {
        let before = CpuTicks::now();
        let (mut ours, mut bares) = (Vec::new(), Vec::new());
        for _ in 0..flags.pairs {
            let identities = Identities::new(clients)?;
            let payload = PayloadSizes { up: 4 * values, down: 4 * values };
            let limits = windlass_ps::limits();
            let servers = bare::serve(&identities.server, &limits, payload, identities.workers.len())?;
            bares.push(bare::exchange(&servers, &identities.workers, payload, flags.exchanges)?);
            ours.push(windlass(&flags, clients)?);
        }
        let of =
            |took: &[ExchangeTimes], f: fn(&ExchangeTimes) -> f64| took.iter().map(f).collect::<Vec<f64>>();
        let ratios: Vec<f64> =
            ours.iter().zip(&bares).map(|(o, b)| o.per_second() / b.per_second()).collect();
        println!("\n{clients} client(s)                 median (min to max)");
        println!("  bare quinn, exchanges/s     {}", spread(&of(&bares, ExchangeTimes::per_second)));
        println!("  windlass, exchanges/s       {}", spread(&of(&ours, ExchangeTimes::per_second)));
        println!("  bare quinn, core-ms each    {}", spread(&of(&bares, |t| t.core_seconds() * 1e3)));
        println!("  windlass, core-ms each      {}", spread(&of(&ours, |t| t.core_seconds() * 1e3)));
        println!("  windlass / bare, exchanges  {}", spread(&ratios));
        let wall: Vec<f64> = ours.iter().map(|t| t.wall.as_secs_f64()).collect();
        println!("  seconds per measurement     {:.1}", median(&wall));
        print_steal_since(before);
    }
    Ok(())
}

fn windlass(flags: &Flags, clients: u32) -> anyhow::Result<ExchangeTimes> {
    let identities = Identities::new(clients)?;
    let directory = tempfile::tempdir()?;
    let pushes = u64::from(clients) * (flags.exchanges + 10_000);
    let address = serve(plan(&flags.model, clients, pushes)?, identities.server, directory.path())?;
    let identities: Vec<_> = identities.workers.into_iter().map(|i| std::sync::Mutex::new(Some(i))).collect();
    measure_concurrently(clients as usize, flags.exchanges, |client| {
        let identity = identities[client].lock().ok().and_then(|mut i| i.take());
        let identity = identity.ok_or_else(|| anyhow::anyhow!("each client is prepared once"))?;
        let coordinator = address.to_string();
        let join = JoinOptions {
            coordinator,
            identity,
            connect_deadline: Duration::from_secs(10),
            patience: Timeouts::default(),
        };
        let mut client = BlockingClient::join(join, std::future::pending())?;
        let mut values = client.values();
        client.pull(&mut values)?;
        Ok(move || {
            let mut gradient = client.gradient();
            fill(&mut gradient);
            client.push_pull(gradient, client.batch(1, 0.0), &mut values)?;
            Ok(())
        })
    })
}
