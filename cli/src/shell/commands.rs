//! Commands of the shell, which begin with a dot: those of sqlite3 for data, and those of go-dqlite for the
//! cluster.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use dqlite::{DumpPiece, Role, Server, params};

use super::output::{MODES, Mode};
use super::statements::Connection;
use super::{Failure, Next};
use crate::cluster::arguments::{find, role_name};
use crate::datadir::recover::reconfigure;
use crate::files::{beside, create, remove, remove_companions};

/// Text of `.help`. Its first column has all commands.
pub const HELP: &str = "\
Statements end with a semicolon. Commands:
  .tables                    list tables and views
  .schema [TABLE]            print CREATE statements
  .mode [MODE]               format of rows: table, csv, json, line, insert [TABLE], tabular
  .headers on|off            names of columns in CSV
  .timer on|off              time of each statement
  .dump [TABLE]              print the database as SQL
  .import FILE TABLE         add the rows of a CSV file; --skip 1 leaves its first line out
  .read FILE                 execute the statements of a file
  .quit, .exit               end the shell, like Ctrl-D

  .cluster                   list the servers
  .leader                    print the address of the leader
  .describe ADDRESS          print failure domain and weight of a server
  .weight ADDRESS NUMBER     change the weight of a server
  .add ID ADDRESS            add a server to the cluster, as a spare
  .assign SERVER ROLE        make a server, by id or address, a voter, stand-by or spare
  .transfer [SERVER]         transfer the leadership
  .remove SERVER             remove a server from the cluster
  .dump ADDRESS DATABASE     copy a database into the working directory, as an SQLite file
  .reconfigure DIR FILE      write the servers of a cluster.yaml into the directory of a stopped node
";

impl Connection {
    /// Executes a command.
    pub async fn command(&mut self, line: &str) -> Result<Next, Failure> {
        let line = line.trim_end_matches(';');
        let words: Vec<&str> = line.split_whitespace().collect();
        self.may_write = words[0] == ".import";
        match words[..] {
            [".quit" | ".exit"] => return Ok(Next::Quit),
            [".read", ..] if words.len() > 1 => {
                let path = line.trim_start_matches(".read").trim();
                return Ok(Next::Read(PathBuf::from(path.trim_matches(['\'', '"']))));
            }
            [".help"] => self.out.write_all(HELP.as_bytes())?,
            [".tables"] => self.tables().await?,
            [".schema"] => self.schema(None).await?,
            [".schema", table] => self.schema(Some(table)).await?,
            [".mode"] => writeln!(self.out, "{MODES}")?,
            [".mode", name] => self.set_mode(name, None)?,
            [".mode", name @ "insert", table] => self.set_mode(name, Some(table))?,
            [".headers", setting] => self.has_header = on_or_off(setting)?,
            [".timer", setting] => self.shows_time = on_or_off(setting)?,
            [".import", ..] => self.import(line).await?,
            [".dump"] => self.dump_sql(None).await?,
            // Like in go-dqlite; the second word is the address of a server.
            [".dump", address] if address.contains(':') => self.copy(self.database.name().to_owned()).await?,
            [".dump", table] => self.dump_sql(Some(table)).await?,
            [".dump", _, database] => self.copy(database.to_owned()).await?,
            [".cluster"] => self.cluster().await?,
            [".leader"] => {
                let leader = self.client.leader().await?;
                writeln!(self.out, "{}", leader.address)?;
            }
            [".describe", address] => self.describe(address).await?,
            [".weight", address, weight] => {
                let weight = weight.parse().map_err(|_| format!("{weight} is not a positive number"))?;
                self.client.set_weight(address, weight).await?;
            }
            [".add", id, address] => {
                let id = id.parse().map_err(|_| format!("{id} is not the id of a server, a number"))?;
                self.client.add(id, address).await?;
            }
            [".assign", server, role] => {
                let roles = [Role::Voter, Role::Standby, Role::Spare];
                let wanted = roles.into_iter().find(|known| role_name(*known) == role);
                let wanted = wanted.ok_or_else(|| format!("{role} is not voter, stand-by or spare"))?;
                let servers = self.client.servers().await?;
                self.client.assign(find(&servers, server)?.id, wanted).await?;
            }
            [".transfer"] => self.client.transfer(None).await?,
            [".transfer", server] => {
                let servers = self.client.servers().await?;
                self.client.transfer(Some(find(&servers, server)?.id)).await?;
            }
            [".remove", server] => {
                let servers = self.client.servers().await?;
                self.client.remove(find(&servers, server)?.id).await?;
            }
            [".reconfigure", directory, list] => {
                reconfigure(Path::new(directory), Path::new(list))?;
                writeln!(self.out, "OK")?;
            }
            _ => {
                let text = format!("no such command, or wrong arguments: {line}. Enter .help for the list");
                return Err(text.into());
            }
        }
        Ok(Next::Continue)
    }

    fn set_mode(&mut self, name: &str, table: Option<&str>) -> Result<(), Failure> {
        self.mode =
            Mode::parse(name, table).ok_or_else(|| format!("there is no mode {name}: use {MODES}"))?;
        Ok(())
    }

    async fn tables(&mut self) -> Result<(), Failure> {
        let sql = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') \
                   AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name";
        for name in self.texts(sql, &params![]).await? {
            writeln!(self.out, "{name}")?;
        }
        Ok(())
    }

    async fn schema(&mut self, table: Option<&str>) -> Result<(), Failure> {
        let sql = "SELECT sql FROM sqlite_master WHERE sql IS NOT NULL \
                   AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
                   AND lower(tbl_name) = lower(ifnull(?, tbl_name))";
        let statements = self.texts(sql, &params![table]).await?;
        if let (Some(table), true) = (table, statements.is_empty()) {
            return Err(format!("there is no table {table}. Enter .tables for the list").into());
        }
        for statement in statements {
            writeln!(self.out, "{statement};")?;
        }
        Ok(())
    }

    async fn cluster(&mut self) -> Result<(), Failure> {
        let servers = self.client.servers().await?;
        let text = if self.mode == Mode::Json { as_json(&servers) } else { as_lines(&servers) };
        Ok(self.out.write_all(text.as_bytes())?)
    }

    async fn describe(&mut self, address: &str) -> Result<(), Failure> {
        let found = self.client.describe(address).await?;
        let (domain, weight) = (found.failure_domain, found.weight);
        if self.mode == Mode::Json {
            writeln!(self.out, "{{\n\t\"FailureDomain\": {domain},\n\t\"Weight\": {weight}\n}}")?;
        } else {
            writeln!(self.out, "{address}|{domain}|{weight}")?;
        }
        Ok(())
    }

    /// Writes the files of a database into the working directory. An older copy stays as it is until they are
    /// complete.
    async fn copy(&mut self, database: String) -> Result<(), Failure> {
        if database.contains('/') {
            return Err(format!("{database} is no name of a file: use the command backup").into());
        }
        let mut dump = self.client.database(&database).dump().await?;
        let partial = Partial(beside(Path::new(&database), ".partial"));
        remove(&partial.0);
        let (paths, mut files) = ([partial.0.clone(), beside(&partial.0, "-wal")], [None, None]);
        while let Some(piece) = dump.next().await? {
            let (file, bytes) = match piece {
                DumpPiece::Database(bytes) => (0, bytes),
                DumpPiece::Wal(bytes) => (1, bytes),
            };
            let path = &paths[file];
            let written = match &mut files[file] {
                Some(file) => Ok(file),
                none => create(path).map(|file| none.insert(file)),
            };
            let written = written.and_then(|file| file.write_all(&bytes));
            written.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        let renamed = partial.rename(Path::new(&database), files[1].is_some());
        renamed.map_err(|error| format!("{database}: {error}").into())
    }
}

/// Copy that is not complete. Its files are removed unless they were renamed.
struct Partial(PathBuf);

impl Partial {
    fn rename(self, target: &Path, has_log: bool) -> io::Result<()> {
        // SQLite would apply the log of an older copy to this one.
        remove_companions(target);
        if has_log {
            // Nor may the older copy get the new log.
            remove(target);
            fs::rename(beside(&self.0, "-wal"), beside(target, "-wal"))?;
        }
        fs::rename(&self.0, target)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        remove(&self.0);
    }
}

fn on_or_off(setting: &str) -> Result<bool, Failure> {
    match setting {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(Failure::Text(format!("{setting} is neither on nor off"))),
    }
}

/// Returns servers in the format of go-dqlite, with hexadecimal ids.
fn as_lines(servers: &[Server]) -> String {
    let line = |server: &Server| format!("{:x}|{}|{}\n", server.id, server.address, role_name(server.role));
    servers.iter().map(line).collect()
}

fn as_json(servers: &[Server]) -> String {
    let object = |server: &Server| {
        let address = crate::output::json::Json::from(server.address.as_str());
        let (id, role) = (server.id, server.role as u64);
        format!("\t{{\n\t\t\"ID\": {id},\n\t\t\"Address\": {address},\n\t\t\"Role\": {role}\n\t}}")
    };
    format!("[\n{}\n]\n", servers.iter().map(object).collect::<Vec<_>>().join(",\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_printed_as_by_go_dqlite() {
        let servers = [Server { id: 31, address: "a:1".into(), role: dqlite::Role::Standby }];
        assert_eq!(as_lines(&servers), "1f|a:1|stand-by\n");
        let json = "[\n\t{\n\t\t\"ID\": 31,\n\t\t\"Address\": \"a:1\",\n\t\t\"Role\": 1\n\t}\n]\n";
        assert_eq!(as_json(&servers), json);
    }
}
