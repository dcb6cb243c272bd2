//! What Docker has, as it told last.
//!
//! One task follows the Engine's events and asks it about what they name; now and then it asks for lists of all, as events
//! may get lost. Everybody else reads what it found. While the Engine does not answer, what it said last counts.

mod containers;
mod questions;
mod services;
mod signal;
mod swarm;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::questions::{Outcome, Questions};
use crate::docker::engine::{self, ContainerDetail, Engine, EngineError, Event, Network, found};
use crate::gather::Gather;
use crate::linux::interfaces::GATEWAY_BRIDGE;
use crate::network::services::{Service, ServiceId};
use crate::task::Tasks;
use crate::types::NetworkId;

pub use self::containers::{Container, ContainerChanges, Containers, Detail};
pub use self::services::Known as KnownServices;
pub use self::swarm::Swarm;

/// The types of objects whose events are followed.
const TYPES: [&str; 4] = ["container", "network", "node", "service"];

/// What the Engine is asked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Question {
    /// Which containers run.
    Containers,
    /// Which networks there are.
    Networks,
    /// What the Engine's swarm is.
    Swarm,
    /// Which services there are; only managers are asked.
    Services,
    /// Who is on the gateway bridge: no more containers than its thousand ports.
    Gateway,
    /// What the container with this identifier is.
    Container(String),
}

/// The containers' addresses on the gateway bridge, by the containers' identifiers. Docker reports
/// them only when that network is inspected.
pub type Gateway = BTreeMap<String, Vec<IpAddr>>;

/// What Docker has; cloning gives another handle.
#[derive(Debug, Clone)]
pub struct Mirror {
    /// The containers that run on this host.
    pub containers: watch::Receiver<Containers>,
    /// The networks; `None` until the Engine has told them.
    pub networks: watch::Receiver<Option<Vec<Network>>>,
    /// The Engine's swarm; `None` until the Engine has told of it. It is told again though nothing has changed.
    pub swarm: watch::Receiver<Option<Swarm>>,
    /// The swarm's services.
    pub services: watch::Receiver<KnownServices>,
    /// The containers' addresses on the gateway bridge, where somebody has [asked](Self::ask) for them.
    pub gateway: watch::Receiver<Gateway>,
    changes: watch::Sender<Containers>,
    wishes: watch::Sender<BTreeSet<Question>>,
}

impl Mirror {
    /// Starts to follow an Engine, which need not be there yet.
    pub fn start(engine: Engine, tasks: &mut Tasks) -> Self {
        let follower = Follower {
            engine,
            questions: Questions::default(),
            answers: Tasks::default(),
            wishes: watch::Sender::default(),
            containers: watch::Sender::default(),
            networks: watch::Sender::default(),
            swarm: watch::Sender::default(),
            services: watch::Sender::default(),
            gateway: watch::Sender::default(),
        };
        let mirror = Self {
            containers: follower.containers.subscribe(),
            networks: follower.networks.subscribe(),
            swarm: follower.swarm.subscribe(),
            services: follower.services.subscribe(),
            gateway: follower.gateway.subscribe(),
            changes: follower.containers.clone(),
            wishes: follower.wishes.clone(),
        };
        tasks.spawn(follower.run());
        mirror
    }

    /// What has become of which containers since this was called last; the first time, all that run. There can be one
    /// caller only.
    pub fn take_changes(&self) -> ContainerChanges {
        let mut changes = ContainerChanges::new();
        self.changes.send_if_modified(|containers| {
            changes = containers.take_changes();
            false
        });
        changes
    }

    /// What networks are called.
    pub fn network_names(&self) -> BTreeMap<NetworkId, String> {
        let networks = self.networks.borrow();
        let named = |network: &Network| Some((network.id.parse().ok()?, network.name.clone()));
        networks.iter().flatten().filter_map(named).gather()
    }

    /// Has the Engine asked these questions as well, whenever it has no others to answer.
    pub fn ask(&self, questions: BTreeSet<Question>) {
        self.wishes.send_if_modified(|wishes| {
            let is_new = !questions.is_subset(wishes);
            wishes.extend(questions);
            is_new
        });
    }
}

#[derive(Debug)]
enum Answer {
    Containers(Vec<engine::Container>),
    Networks(Vec<Network>),
    Swarm(Swarm),
    Services(BTreeMap<ServiceId, Service>),
    /// `None` where there is no such container.
    Container(Option<ContainerDetail>),
    Gateway(Network),
}

/// Asks the Engine a question.
async fn answer(engine: &Engine, question: &Question) -> Result<Answer, EngineError> {
    match question {
        Question::Containers => engine.containers().await.map(Answer::Containers),
        Question::Networks => engine.all_networks().await.map(Answer::Networks),
        Question::Swarm => swarm::find(engine).await.map(Answer::Swarm),
        Question::Services => services::find(engine).await.map(Answer::Services),
        Question::Container(id) => found(engine.container(id).await).map(Answer::Container),
        // Nobody is on a bridge that is not there.
        Question::Gateway => found(engine.network(GATEWAY_BRIDGE).await)
            .map(|bridge| Answer::Gateway(bridge.unwrap_or_default())),
    }
}

/// The task that follows the Engine.
struct Follower {
    engine: Engine,
    questions: Questions,
    answers: Tasks<(Question, Result<Answer, EngineError>)>,
    wishes: watch::Sender<BTreeSet<Question>>,
    containers: watch::Sender<Containers>,
    networks: watch::Sender<Option<Vec<Network>>>,
    swarm: watch::Sender<Option<Swarm>>,
    services: watch::Sender<KnownServices>,
    gateway: watch::Sender<Gateway>,
}

impl Follower {
    async fn run(mut self) {
        loop {
            match self.follow().await {
                Ok(()) => tracing::debug!("the engine has ended its events"),
                Err(error) => tracing::debug!(%error, "the engine tells no events"),
            }
            self.engine.back().await;
        }
    }

    /// Follows the Engine until it ends its events.
    async fn follow(&mut self) -> Result<(), EngineError> {
        // Listening before asking leaves no gap between the two.
        let mut events = self.engine.events(&TYPES).await?;
        for list in [Question::Containers, Question::Networks, Question::Swarm] {
            self.questions.ask(list, Instant::now());
        }
        let mut wished = self.wishes.subscribe();
        loop {
            wished.mark_unchanged();
            while let Some(question) = self.next_question(Instant::now()) {
                let engine = self.engine.clone();
                self.answers.spawn(async move {
                    let answer = answer(&engine, &question).await;
                    (question, answer)
                });
            }
            let due = self.questions.poll_timeout();
            tokio::select! {
                event = events.next() => match event? {
                    Some(event) => self.handle_event(&event, Instant::now()),
                    None => return Ok(()),
                },
                Some(answered) = self.answers.join_next() => if let Ok((question, answer)) = answered {
                    self.handle_answer(question, answer, Instant::now());
                },
                _ = wished.changed() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    fn next_question(&mut self, now: Instant) -> Option<Question> {
        if self.questions.has_room(now) {
            self.wishes.send_if_modified(|wishes| {
                let wish = wishes.pop_first();
                wish.into_iter()
                    .for_each(|wish| self.questions.ask(wish, now));
                false
            });
        }
        self.questions.poll(now)
    }

    fn handle_event(&mut self, event: &Event, now: Instant) {
        if swarm::is_told_by(event) {
            self.questions.ask(Question::Swarm, now);
        }
        let container = match (event.kind.as_str(), event.action.as_str()) {
            ("container", action) if is_update(action) => Some(&event.actor.id),
            ("network", "connect" | "disconnect") => event.actor.attributes.get("container"),
            ("network", _) => return self.questions.ask(Question::Networks, now),
            ("service", _) => return self.questions.ask(Question::Services, now),
            _ => None,
        };
        if let Some(id) = container {
            let question = Question::Container(id.clone());
            match self.update(|containers| containers.handle_event(id, event)) {
                true => self.questions.ask(question, now),
                false => drop(self.questions.outdate(&question)),
            }
        }
    }

    fn handle_answer(
        &mut self,
        question: Question,
        answer: Result<Answer, EngineError>,
        now: Instant,
    ) {
        if !self.questions.handle_answer(&question, now) {
            return;
        }
        let outcome = match answer {
            Ok(answer) => self.take(&question, answer, now),
            Err(error) => {
                tracing::debug!(%error, "the engine is asked again");
                match error {
                    // It may be about to join or leave its swarm, or have no quorum, and logs each refusal.
                    EngineError::Refused { .. } => Outcome::Same,
                    _ => Outcome::Failed,
                }
            }
        };
        self.questions.handle_outcome(question, outcome, now);
    }

    fn take(&mut self, question: &Question, answer: Answer, now: Instant) -> Outcome {
        let is_new = match answer {
            Answer::Containers(list) => {
                for id in self.update(|containers| containers.handle_list(list)) {
                    self.questions.ask(Question::Container(id), now);
                }
                return Outcome::Settled;
            }
            Answer::Container(container) => {
                if let Question::Container(id) = question {
                    self.update(|containers| containers.handle_inspected(id, container));
                }
                return Outcome::Done;
            }
            Answer::Gateway(bridge) => {
                let told = bridge.containers.into_iter();
                let told = told.map(|(id, container)| (id, container.addresses()));
                replace(&self.gateway, told.gather());
                return Outcome::Done;
            }
            Answer::Networks(networks) => {
                replace(&self.networks, Some(networks));
                return Outcome::Settled;
            }
            Answer::Swarm(swarm) => return self.take_swarm(swarm, now),
            Answer::Services(services) => replace(&self.services, Some(services)),
        };
        match is_new {
            true => Outcome::Changed,
            false => Outcome::Same,
        }
    }

    fn take_swarm(&mut self, swarm: Swarm, now: Instant) -> Outcome {
        if swarm.has_no_manager_here() {
            self.questions.forget(&Question::Services);
            replace(&self.services, None);
        } else if swarm.info.control_available && !self.questions.has(&Question::Services) {
            self.questions.ask(Question::Services, now);
        }
        let is_alone = swarm.info.is_member() == Some(false);
        let old = self.swarm.send_replace(Some(swarm));
        match () {
            // An engine tells when it joins a swarm.
            () if is_alone => Outcome::Settled,
            () if *self.swarm.borrow() != old => Outcome::Changed,
            () => Outcome::Same,
        }
    }

    /// Changes what is known of containers.
    fn update<T: Default>(&self, change: impl FnOnce(&mut Containers) -> T) -> T {
        let mut result = T::default();
        self.containers.send_if_modified(|containers| {
            result = change(containers);
            containers.poll_changed()
        });
        result
    }
}

/// Replaces what is told if it is something else.
fn replace<T: PartialEq>(told: &watch::Sender<T>, new: T) -> bool {
    told.send_if_modified(|old| {
        let changed = *old != new;
        *old = new;
        changed
    })
}

/// Whether a container may be another after this event. Health checks make many that change nothing.
fn is_update(action: &str) -> bool {
    let updates = [
        "start", "kill", "die", "destroy", "rename", "pause", "unpause",
    ];
    updates.contains(&action) || action.starts_with("health_status")
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{UnixListener, UnixStream};
    use tokio::sync::mpsc;

    use super::*;

    /// An Engine that answers as the test does: each question is handed out with its path.
    struct AskedEngine {
        dir: tempfile::TempDir,
        questions: mpsc::UnboundedReceiver<(String, UnixStream)>,
    }

    impl AskedEngine {
        fn start() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let listener = UnixListener::bind(dir.path().join("d.sock")).unwrap();
            let (asked, questions) = mpsc::unbounded_channel();
            tokio::spawn(async move {
                while let Ok((mut stream, _)) = listener.accept().await {
                    let asked = asked.clone();
                    tokio::spawn(async move {
                        let mut request = [0; 4096];
                        let length = stream.read(&mut request).await.unwrap();
                        let request = String::from_utf8_lossy(&request[..length]).into_owned();
                        let path = request.split(' ').nth(1).unwrap().to_owned();
                        match path.as_str() {
                            "/_ping" => answer(stream, "OK").await,
                            "/info" => answer(stream, "{}").await,
                            "/networks" => answer(stream, "[]").await,
                            _ => asked.send((path, stream)).unwrap(),
                        }
                    });
                }
            });
            Self { dir, questions }
        }

        fn engine(&self) -> Engine {
            // However long the test takes, nothing is asked twice.
            let engine = Engine::new(self.dir.path().join("d.sock"));
            engine.with_deadline(Duration::from_secs(600))
        }

        /// The next question, which must begin so.
        async fn asked(&mut self, path: &str) -> UnixStream {
            let (asked, stream) = self.questions.recv().await.unwrap();
            assert!(asked.starts_with(path), "{asked} and not {path}");
            stream
        }
    }

    async fn answer(mut stream: UnixStream, body: &str) {
        write(&mut stream, body).await;
    }

    /// Begins an answer that has no end yet.
    async fn write(stream: &mut UnixStream, body: &str) {
        let text = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
        stream.write_all(text.as_bytes()).await.unwrap();
    }

    async fn tell(events: &mut UnixStream, action: &str, id: &str) {
        let event = format!(
            r#"{{"Type":"container","Action":"{action}","Actor":{{"ID":"{id}","Attributes":{{"signal":"15"}}}}}}"#
        );
        events.write_all(event.as_bytes()).await.unwrap();
        events.write_all(b"\n").await.unwrap();
    }

    async fn runs(mirror: &mut Mirror, id: &str) {
        let runs = |containers: &Containers| containers.running().any(|c| c.id == id);
        mirror.containers.wait_for(runs).await.unwrap();
    }

    /// An Engine whose mirror hears its events, and is about to ask for the list of containers.
    async fn following() -> (AskedEngine, Mirror, UnixStream, Tasks) {
        let mut engine = AskedEngine::start();
        let mut tasks = Tasks::default();
        let mirror = Mirror::start(engine.engine(), &mut tasks);
        let mut events = engine.asked("/events").await;
        write(&mut events, "").await;
        (engine, mirror, events, tasks)
    }

    const RUNS: &str = r#"{"State":{"Running":true,"Status":"running"}}"#;

    #[tokio::test]
    async fn a_start_costs_one_question_and_events_are_heard_while_it_is_answered() {
        let (mut engine, mut mirror, mut events, _tasks) = following().await;
        let list = engine.asked("/containers/json").await;
        answer(list, r#"[{"Id":"a","State":"running"}]"#).await;
        runs(&mut mirror, "a").await;
        assert!(mirror.take_changes().into_keys().eq(["a"]));
        tell(&mut events, "start", "b").await;
        let about_b = engine.asked("/containers/b/json").await;
        tell(&mut events, "kill", "a").await;
        let stops = |containers: &Containers| {
            let mut running = containers.running();
            running.any(|container| containers.is_stopping(container))
        };
        mirror.containers.wait_for(stops).await.unwrap();
        answer(about_b, &RUNS.replacen('{', r#"{"Id":"b","#, 1)).await;
        runs(&mut mirror, "b").await;
        // The end needs no question, and what was asked before does not count.
        tell(&mut events, "start", "c").await;
        let about_c = engine.asked("/containers/c/json").await;
        tell(&mut events, "die", "c").await;
        tell(&mut events, "start", "d").await;
        let about_d = engine.asked("/containers/d/json").await;
        answer(about_c, &RUNS.replacen('{', r#"{"Id":"c","#, 1)).await;
        let about_c = engine.asked("/containers/c/json").await;
        answer(about_c, r#"{"Id":"c"}"#).await;
        answer(about_d, &RUNS.replacen('{', r#"{"Id":"d","#, 1)).await;
        runs(&mut mirror, "d").await;
        assert!(mirror.take_changes().into_keys().eq(["b", "d"]));
    }

    #[tokio::test]
    async fn a_start_before_the_engine_listens_to_itself_is_heard() {
        let mut engine = AskedEngine::start();
        let mut tasks = Tasks::default();
        let mut mirror = Mirror::start(engine.engine(), &mut tasks);
        let (asked, mut events) = engine.questions.recv().await.unwrap();
        write(&mut events, "").await;
        answer(engine.asked("/containers/json").await, "[]").await;
        mirror.containers.changed().await.unwrap();
        // What happened before the Engine listens is told to those who ask since when it did.
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let since = asked
            .split(['?', '&'])
            .find_map(|s| s.strip_prefix("since="));
        if since.is_some_and(|since| since.parse::<f64>().unwrap() <= started.as_secs_f64()) {
            tell(&mut events, "start", "a").await;
        }
        let about_a = engine.asked("/containers/a/json").await;
        answer(about_a, &RUNS.replacen('{', r#"{"Id":"a","#, 1)).await;
        runs(&mut mirror, "a").await;
    }

    #[tokio::test]
    async fn when_the_events_end_what_is_known_counts_until_the_next_list() {
        let (mut engine, mut mirror, events, _tasks) = following().await;
        let list = engine.asked("/containers/json").await;
        answer(list, r#"[{"Id":"a","State":"running"}]"#).await;
        runs(&mut mirror, "a").await;
        drop(events);
        let mut events = engine.asked("/events").await;
        write(&mut events, "").await;
        let list = engine.asked("/containers/json").await;
        assert_eq!(mirror.containers.borrow().running().count(), 1);
        answer(list, r#"[{"Id":"b","State":"running"}]"#).await;
        runs(&mut mirror, "b").await;
        assert_eq!(mirror.containers.borrow().running().count(), 1);
    }

    /// How long it takes until a start is known where many containers run: `cargo test --lib -- --ignored --nocapture`
    /// with this test's name.
    #[tokio::test]
    #[ignore = "measures"]
    async fn one_start_among_fifty_thousand_containers() {
        let container = |number: u32| {
            let labels = format!(r#"{{"of":"{}"}}"#, "x".repeat(500));
            format!(
                r#"{{"Id":"{number:064x}","Names":["/c{number}"],"State":"running","Labels":{labels},
                "NetworkSettings":{{"Networks":{{"web":{{"EndpointID":"{number:064x}"}}}}}}}}"#
            )
        };
        let list: Vec<_> = (0..50_000).map(container).collect();
        let (mut engine, mut mirror, mut events, _tasks) = following().await;
        let question = engine.asked("/containers/json").await;
        let begin = std::time::Instant::now();
        answer(question, &format!("[{}]", list.join(","))).await;
        runs(&mut mirror, &format!("{:064x}", 0)).await;
        println!("all: {:?}", begin.elapsed());
        let begin = std::time::Instant::now();
        tell(&mut events, "start", "new").await;
        let question = engine.asked("/containers/new/json").await;
        answer(question, &RUNS.replacen('{', r#"{"Id":"new","#, 1)).await;
        runs(&mut mirror, "new").await;
        println!("one more: {:?}", begin.elapsed());
    }
}
