//! `make demo`: three nodes run the program `keyvalue.rs`, and clients write to them over HTTP. Three times
//! the leader is killed and started again, and once a follower returns with a corrupt snapshot. Then the
//! clients read back every value that was acknowledged.
//!
//! ```text
//! demo [KILLS]
//! ```

use std::env;
use std::error::Error;
use std::fs::{self, File};
use std::io::{IsTerminal, stdout};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use dqlite::{Client, Role};
use parking_lot::Mutex;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tokio::sync::oneshot;
use tokio::time::sleep;

const NODES: usize = 3;
/// Number of times that the leader is killed, if no argument says it.
const KILLS: usize = 3;
const CLIENTS: usize = 16;
/// Time between two looks at the cluster.
const TICK: Duration = Duration::from_millis(100);
/// Time for which a column of the chart stands.
const COLUMN: Duration = Duration::from_millis(500);
/// Longest time that the demo waits for the cluster.
const PATIENCE: Duration = Duration::from_secs(60);

/// Process of `keyvalue`, which contains a node. It is killed with this value.
struct Service {
    command: Command,
    process: Child,
    /// Address for HTTP.
    web: String,
    /// Address of the node.
    node: String,
    /// Number of entries in the log of the leader that this node lacks.
    lag: i64,
}

impl Service {
    fn kill(&mut self) {
        // Sends SIGKILL. An error means that the process has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Work of all clients.
struct Progress {
    begun: Instant,
    written: u64,
    read: u64,
    lost: u64,
    last_write: Instant,
    /// Longest time between two acknowledged writes since the last kill.
    pause: Duration,
    /// Number of writes in each [`COLUMN`] of time.
    chart: Vec<u64>,
    is_over: bool,
}

impl Progress {
    fn new() -> Progress {
        let now = Instant::now();
        let pause = Duration::ZERO;
        let chart = Vec::new();
        Progress { begun: now, written: 0, read: 0, lost: 0, last_write: now, pause, chart, is_over: false }
    }

    fn add_write(&mut self) {
        let now = Instant::now();
        self.written += 1;
        self.pause = self.pause.max(now - self.last_write);
        self.last_write = now;
        let column = ((now - self.begun).as_millis() / COLUMN.as_millis()) as usize;
        self.chart.resize(column + 1, 0);
        self.chart[column] += 1;
    }

    fn writes_per_second(&self) -> u64 {
        let complete = self.chart.iter().rev().nth(1).copied().unwrap_or(0);
        if self.last_write.elapsed() > COLUMN { 0 } else { complete * 1000 / COLUMN.as_millis() as u64 }
    }

    /// Returns the last columns of the chart.
    fn drawn(&self, columns: usize) -> String {
        let highest = self.chart.iter().max().copied().unwrap_or(0).max(1);
        let first = self.chart.len().saturating_sub(columns);
        let block =
            |count: &u64| ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'][(count * 7).div_ceil(highest) as usize];
        self.chart[first..].iter().map(block).collect()
    }
}

/// Client that writes one value after the other until the end, and then reads them all.
fn write_and_read(client: usize, services: &[String], progress: &Mutex<Progress>) {
    let agent: ureq::Agent = ureq::Agent::config_builder().timeout_global(Some(PATIENCE)).build().into();
    let mut count = 0;
    let mut service = client % services.len();
    let url = |service: usize, number: u64| format!("http://{}/{client}-{number}", services[service]);
    let value = |number: u64| format!("value {number} of client {client}");
    while !progress.lock().is_over {
        if agent.put(url(service, count)).send(value(count)).is_ok() {
            progress.lock().add_write();
            count += 1;
        } else {
            // Nobody knows whether the value was written. Another node gets it again.
            service = (service + 1) % services.len();
            thread::sleep(TICK);
        }
    }
    for number in 0..count {
        let answer =
            agent.get(url(service, number)).call().and_then(|mut answer| answer.body_mut().read_to_string());
        let mut progress = progress.lock();
        progress.read += 1;
        progress.lost += u64::from(answer.ok() != Some(value(number)));
    }
}

struct Demo {
    begun: Instant,
    services: Vec<Service>,
    cluster: Client,
    progress: Arc<Mutex<Progress>>,
    /// Position of the leader among the services.
    leader: Option<usize>,
    voters: usize,
    /// Lines of the view below the last message.
    drawn_lines: usize,
}

impl Demo {
    /// Starts the nodes. Their data and their logs are in the directory.
    fn start(directory: &Path) -> Result<Demo, Box<dyn Error>> {
        let addresses = free_addresses(2 * NODES)?;
        let (web, nodes) = addresses.split_at(NODES);
        let mut services = Vec::new();
        for (number, (web, node)) in (1..).zip(web.iter().zip(nodes)) {
            let log = File::create(directory.join(format!("node-{number}.log")))?;
            let mut command = Command::new(env::current_exe()?.with_file_name("keyvalue"));
            // The first node joins nobody but itself, which creates the cluster.
            command.args([web, node, &nodes[0]]).current_dir(directory).stdout(log.try_clone()?).stderr(log);
            let process = command.spawn().map_err(|error| format!("cannot start {command:?}: {error}"))?;
            services.push(Service { command, process, web: web.clone(), node: node.clone(), lag: 0 });
        }
        Ok(Demo {
            begun: Instant::now(),
            services,
            cluster: Client::builder(nodes).timeout(3 * TICK).build(),
            progress: Arc::new(Mutex::new(Progress::new())),
            leader: None,
            voters: 0,
            drawn_lines: 0,
        })
    }

    /// Prints a message above the view.
    fn say(&mut self, message: &str) {
        self.clear();
        println!("{:5.1} s  {message}", self.begun.elapsed().as_secs_f64());
        self.draw();
    }

    fn clear(&mut self) {
        if self.drawn_lines > 0 {
            print!("\x1b[{}F\x1b[J", self.drawn_lines);
            self.drawn_lines = 0;
        }
    }

    /// Shows nodes, writes and the present pause, if there is a terminal.
    fn draw(&mut self) {
        if !stdout().is_terminal() {
            return;
        }
        self.clear();
        let progress = self.progress.lock();
        println!();
        for (position, service) in self.services.iter_mut().enumerate() {
            let state = match service.process.try_wait() {
                Ok(None) if self.leader == Some(position) => "leader",
                Ok(None) => "follower",
                _ => "killed",
            };
            println!("  node {}  http://{}  {state:8}  lag {}", position + 1, service.web, service.lag);
        }
        let pause = progress.last_write.elapsed().as_secs_f64();
        println!("  {:>6} writes per second, the last one {pause:.1} s ago", progress.writes_per_second());
        println!("  {:>6} values written, {} read back", progress.written, progress.read);
        println!("  {}", progress.drawn(70));
        self.drawn_lines = NODES + 4;
    }

    /// Watches the cluster for some time.
    async fn watch(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.look().await;
        }
    }

    /// Watches the cluster until the condition is met.
    async fn wait_for(&mut self, what: &str, is_met: impl Fn(&Demo) -> bool) -> Result<(), Box<dyn Error>> {
        let end = Instant::now() + PATIENCE;
        while !is_met(self) {
            if Instant::now() > end {
                return Err(format!("the demo has waited {} s for {what}", PATIENCE.as_secs()).into());
            }
            self.look().await;
        }
        Ok(())
    }

    async fn look(&mut self) {
        sleep(TICK).await;
        let leader = self.cluster.leader().await.ok();
        if let Some(leader) = &leader
            && let Ok(servers) = self.cluster.status_of(&leader.address, "dqlite_servers").await
        {
            let lags: Vec<(String, i64)> = servers
                .iter()
                .filter_map(|row| Some((row.get("address").ok()?, row.get("lag").ok()?)))
                .collect();
            for service in &mut self.services {
                let lag = lags.iter().find(|(address, _)| *address == service.node);
                service.lag = lag.map_or(service.lag, |(_, lag)| *lag);
            }
        }
        self.leader = leader.and_then(|leader| self.services.iter().position(|s| s.node == leader.address));
        let servers = self.cluster.servers().await.unwrap_or_default();
        self.voters = servers.iter().filter(|server| server.role == Role::Voter).count();
        self.draw();
    }

    /// Kills the leader, waits for the next one, and starts the killed node again. Returns for how long no
    /// write was acknowledged.
    async fn replace_leader(&mut self) -> Result<Duration, Box<dyn Error>> {
        self.wait_for("three voters", |demo| demo.voters == NODES && demo.leader.is_some()).await?;
        let killed = self.leader.ok_or("the leader has gone")?;
        let name = format!("node {}", killed + 1);
        let rate = self.progress.lock().writes_per_second();
        self.progress.lock().pause = Duration::ZERO;
        self.services[killed].kill();
        self.say(&format!("kill -9 {name}, the leader, at {rate} writes per second"));

        let is_next = move |demo: &Demo| demo.leader.is_some_and(|leader| leader != killed);
        self.wait_for("another leader", is_next).await?;
        let found = Instant::now();
        self.wait_for("a write", |demo| demo.progress.lock().last_write > found).await?;
        let pause = self.progress.lock().pause;
        let leader = self.leader.map_or(0, |leader| leader + 1);
        self.say(&format!("node {leader} leads, writes have stopped for {:.2} s", pause.as_secs_f64()));

        self.watch(Duration::from_secs(2)).await;
        self.start_again(killed).await?;
        self.say(&format!("{name} is back"));
        Ok(pause)
    }

    async fn start_again(&mut self, position: usize) -> Result<(), Box<dyn Error>> {
        let service = &mut self.services[position];
        service.process = service.command.spawn()?;
        let web = service.web.clone();
        let is_back = move |demo: &Demo| demo.voters == NODES && TcpStream::connect(&web).is_ok();
        self.wait_for(&format!("node {}", position + 1), is_back).await
    }

    /// Kills a follower, overwrites a part of its newest snapshot, and starts it again.
    async fn corrupt_snapshot(&mut self, directory: &Path) -> Result<(), Box<dyn Error>> {
        self.wait_for("a leader", |demo| demo.leader.is_some()).await?;
        let victim = self.leader.map_or(0, |leader| (leader + 1) % NODES);
        let name = format!("node {}", victim + 1);
        let address = self.services[victim].node.clone();
        let data = directory.join("data").join(&address);
        self.wait_for("a snapshot", |_| newest_snapshot(&data).is_some()).await?;
        self.services[victim].kill();
        let snapshot = newest_snapshot(&data).ok_or("the snapshot has gone")?;
        let mut bytes = fs::read(&snapshot)?;
        let middle = bytes.len() / 2;
        bytes[middle..].iter_mut().take(16).for_each(|byte| *byte = !*byte);
        fs::write(&snapshot, bytes)?;
        self.say(&format!("kill -9 {name}, and 16 bytes of its snapshot are overwritten"));

        self.start_again(victim).await?;
        let status = self.cluster.with_timeout(PATIENCE).status_of(&address, "dqlite_status").await?;
        let damaged_files: i64 = status.first().ok_or("a status has no row")?.get("damaged_files")?;
        if damaged_files == 0 {
            return Err(format!("{name} has not noticed the damage").into());
        }
        self.say(&format!("{name} has moved the snapshot to removed-1, caught up, and is back"));
        Ok(())
    }
}

/// Returns the snapshot with the highest index in a data directory.
fn newest_snapshot(directory: &Path) -> Option<PathBuf> {
    let index = |name: &str| name.strip_prefix("snapshot-")?.split('-').nth(1)?.parse::<u64>().ok();
    let names = fs::read_dir(directory).ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let snapshots =
        names.filter(|name| !name.ends_with(".meta")).filter_map(|name| Some((index(&name)?, name)));
    snapshots.max().map(|(_, name)| directory.join(name))
}

/// Returns addresses of this machine whose ports nobody uses. The kernel gives the ports above to clients.
fn free_addresses(count: usize) -> Result<Vec<String>, Box<dyn Error>> {
    let first = env::var("PORT_FIRST").ok().and_then(|port| port.parse().ok()).unwrap_or(8001);
    let addresses = (first..32_000).map(|port: u16| format!("127.0.0.1:{port}"));
    let free: Vec<String> =
        addresses.filter(|address| TcpListener::bind(address).is_ok()).take(count).collect();
    if free.len() == count { Ok(free) } else { Err("there are no free ports".into()) }
}

async fn run(directory: &Path, kills: usize) -> Result<(), Box<dyn Error>> {
    let mut demo = Demo::start(directory)?;
    demo.say("three nodes start, each with a port for HTTP and a data directory");
    demo.wait_for("three voters", |demo| demo.voters == NODES).await?;
    *demo.progress.lock() = Progress::new();
    let services: Arc<[String]> = demo.services.iter().map(|service| service.web.clone()).collect();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let services = services.clone();
            let progress = demo.progress.clone();
            thread::spawn(move || write_and_read(client, &services, &progress))
        })
        .collect();
    demo.say(&format!("{CLIENTS} clients write over HTTP, to all nodes"));

    let mut longest = Duration::ZERO;
    for _ in 0..kills {
        demo.watch(Duration::from_secs(3)).await;
        longest = longest.max(demo.replace_leader().await?);
    }
    demo.corrupt_snapshot(directory).await?;
    demo.watch(Duration::from_secs(3)).await;
    demo.progress.lock().is_over = true;
    demo.say("the clients read back every value whose write was acknowledged");
    demo.wait_for("the clients", |_| clients.iter().all(|client| client.is_finished())).await?;

    demo.clear();
    let progress = demo.progress.lock();
    println!();
    println!("writes over time   {}", progress.drawn(usize::MAX));
    println!("leaders killed     {kills}");
    println!("longest pause      {:.2} s", longest.as_secs_f64());
    println!("values written     {}", progress.written);
    println!("values read back   {}", progress.read - progress.lost);
    println!("values lost        {}", progress.lost);
    if progress.lost > 0 { Err("acknowledged values are lost".into()) } else { Ok(()) }
}

/// Runs the demo in a directory of its own beside the program, and stops early at a signal.
async fn run_here() -> Result<(), Box<dyn Error>> {
    let kills = env::args().nth(1).map_or(Ok(KILLS), |kills| kills.parse())?;
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let (sender, signalled) = oneshot::channel();
    thread::spawn(move || sender.send(signals.forever().next()));
    let place = env::current_exe()?.with_file_name("");
    let directory = tempfile::Builder::new().prefix("demo-").tempdir_in(place)?;
    let result = tokio::select! {
        result = run(directory.path(), kills) => result,
        signal = signalled => {
            return Err(if signal == Ok(Some(SIGINT)) { "interrupted" } else { "terminated" }.into());
        }
    };
    result.map_err(|error| format!("{error}; logs and data are in {}", directory.keep().display()).into())
}

#[tokio::main]
async fn main() -> ExitCode {
    match run_here().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("demo: {error}");
            ExitCode::FAILURE
        }
    }
}
