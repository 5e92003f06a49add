//! Check of all files of a continuous backup: their checksums, and that they form one history.

use std::collections::BTreeMap;

use anyhow::Result;

use super::contents::{Contents, Piece};
use super::files::Archive;
use super::replay::{Replay, Unreadable};
use crate::error::render;

impl Archive {
    /// Reads every file, and returns what is wrong with them. `read` is called with the name of each.
    pub fn verify(&self, contents: &Contents, mut read: impl FnMut(&str)) -> Result<Vec<String>> {
        let mut problems = Vec::from_iter(self.place.check_texts().err().as_ref().map(render));
        let mut note = |unreadable| match unreadable {
            Unreadable::Damaged(problem) => {
                problems.push(render(&problem));
                Ok(())
            }
            Unreadable::Failed(problem) => Err(problem),
        };
        let mut sound = Vec::new();
        let mut digests = BTreeMap::new();
        for copy in &contents.copies {
            match Replay::begin(self, *copy, None) {
                Ok(replay) => {
                    sound.push(*copy);
                    digests.insert(copy.order(), (replay.digest.sum(), copy.copy_name()));
                }
                Err(unreadable) => note(unreadable)?,
            }
            read(&copy.copy_name());
        }
        let mut replay: Option<Replay> = None;
        for piece in &contents.pieces {
            if replay.as_ref().is_none_or(|replay| replay.reached < piece.after) {
                // At the beginning, and after a gap or damage, only a copy leads on.
                let copy =
                    sound.iter().find(|copy| (piece.after..=piece.end.index()).contains(&copy.index()));
                replay = copy.map(|copy| Replay::begin(self, *copy, None)).transpose()?;
                if let Some(replay) = &mut replay {
                    replay.copies = digests.clone().split_off(&(replay.reached, 0));
                }
            }
            let checked = match &mut replay {
                Some(replay) => replay.apply(*piece),
                None => self.check_piece(*piece),
            };
            if let Err(unreadable) = checked {
                replay = None;
                note(unreadable)?;
            }
            read(&piece.name());
        }
        Ok(problems)
    }

    fn check_piece(&self, piece: Piece) -> Result<(), Unreadable> {
        let (piece, reader) = self.open_piece(piece)?;
        reader.check().map_err(self.damaged(&piece.name()))
    }
}
