//! Survey of a cluster: every server is asked what it knows. Needs no leader, and finds servers that cannot
//! be reached or that disagree.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use dqlite::{Client, Error, Role, Server, ServerView};
use tokio::task::JoinSet;

/// Number of servers that are asked at the same time.
const ASKED_AT_ONCE: usize = 16;
/// Number of servers that are asked in total. A server may name any number of others.
const ASKED_MAX: usize = 1000;

/// Answer of a server, with the time that it took.
type Answer = Result<(ServerView, Duration), String>;

/// Server of the cluster, and what it knows.
pub struct Member {
    /// Id, address and role, as the leader knows them.
    pub server: Server,
    /// Knowledge of the server itself, or the reason why it does not answer.
    pub answer: Answer,
}

/// Result of a survey.
pub struct Survey {
    /// Server that leads, as it says itself.
    pub leader: Option<Server>,
    /// Servers of the cluster. Without a leader, those of the list that most servers have.
    pub members: Vec<Member>,
    /// Servers that were named and answer, but are not in the cluster.
    pub strangers: Vec<(String, ServerView)>,
    /// Addresses that were named and answer, but are not in the cluster: those of strangers, other names of
    /// members, and the new addresses of members that have moved.
    pub unlisted: Vec<String>,
}

impl Member {
    /// Returns what the server knows, if it answers.
    pub fn view(&self) -> Option<&ServerView> {
        self.answer.as_ref().ok().map(|(view, _)| view)
    }

    /// Whether the server votes.
    pub fn is_voter(&self) -> bool {
        self.server.role == Role::Voter
    }
}

/// Asks the servers with these addresses, and all that they name. The time limit of the client is that of
/// each answer.
pub async fn survey(client: &Client, addresses: Vec<String>) -> Result<Survey, String> {
    let answers = ask_all(client, addresses).await;
    let views = || answers.iter().filter_map(|(address, answer)| Some((address, &answer.as_ref().ok()?.0)));
    let claims =
        views().filter_map(|(address, view)| view.leader.as_ref().filter(|own| own.address == *address));
    // A leader that was cut off does not know for a moment that it was replaced.
    let followers =
        |leader: &Server| views().filter(|(_, view)| view.leader.as_ref() == Some(leader)).count();
    let leader = claims.max_by_key(|leader| followers(leader)).cloned();
    let lists = || views().map(|(_, view)| &view.servers).filter(|servers| !servers.is_empty());
    let list = match &leader {
        Some(leader) => {
            views().find(|(address, _)| **address == leader.address).map(|(_, view)| &view.servers)
        }
        None => lists().max_by_key(|list| lists().filter(|other| other == list).count()),
    };
    let Some(list) = list.cloned() else {
        let reasons = answers.iter().map(|(address, answer)| match answer {
            Ok(_) => format!("{address} belongs to no cluster yet"),
            Err(reason) => format!("{address} does not answer: {reason}"),
        });
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        return Err(format!("{reasons}. Start a server of the cluster, or name another one after -s"));
    };
    let (mut members, mut strangers) = (Vec::new(), Vec::new());
    let mut answers = answers;
    for server in &list {
        let position = answers.iter().position(|(address, _)| *address == server.address);
        let answer = position.map(|position| answers.swap_remove(position).1);
        let answer = answer.unwrap_or_else(|| Err("too many servers were named to ask all of them".into()));
        members.push(Member { server: server.clone(), answer });
    }
    let unlisted = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(address, _)| address.clone());
    let unlisted = unlisted.collect();
    for (address, answer) in answers {
        // A server may have several names, and then has the same list.
        if let Ok((view, _)) = answer
            && view.servers != list
        {
            strangers.push((address, view));
        }
    }
    Ok(Survey { leader, members, strangers, unlisted })
}

async fn ask_all(client: &Client, addresses: Vec<String>) -> Vec<(String, Answer)> {
    let mut known = Vec::new();
    let mut waiting: VecDeque<String> = VecDeque::new();
    let mut learn = |addresses: Vec<String>, waiting: &mut VecDeque<String>| {
        for address in addresses {
            if !known.contains(&address) && known.len() < ASKED_MAX {
                known.push(address.clone());
                waiting.push_back(address);
            }
        }
    };
    learn(addresses, &mut waiting);
    let (mut asked, mut answers) = (JoinSet::new(), Vec::new());
    loop {
        while asked.len() < ASKED_AT_ONCE
            && let Some(address) = waiting.pop_front()
        {
            let client = client.clone();
            asked.spawn(async move { (address.clone(), ask(&client, &address).await) });
        }
        let Some(done) = asked.join_next().await else { return answers };
        let Ok((address, answer)) = done else { continue };
        if let Ok((view, _)) = &answer {
            let named = view.servers.iter().chain(&view.leader).map(|server| server.address.clone());
            learn(named.collect(), &mut waiting);
        }
        answers.push((address, answer));
    }
}

/// Asks one server.
pub async fn ask(client: &Client, address: &str) -> Answer {
    let begun = Instant::now();
    match client.view_of(address).await {
        Ok(view) => Ok((view, begun.elapsed())),
        Err(Error::NotCommitted(cause)) => {
            let text = cause.to_string();
            let prefix = format!("cannot connect to {address}: ");
            Err(text.strip_prefix(&prefix).unwrap_or(&text).to_owned())
        }
        Err(error) => Err(error.to_string()),
    }
}
