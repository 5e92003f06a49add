//! Encrypts and decrypts backups in the format of the tool age (<https://age-encryption.org/v1>).
//!
//! Because the format is standard, users can decrypt a backup without the `dqlite` command. The user's key
//! file has one or more age *identities* (secret keys). Each backup file is encrypted to the public keys of
//! all these identities, so any one identity can decrypt it. To rotate keys, a user adds a new identity, and
//! removes the old identity once the files that need it have expired.
//!
//! # Seals
//!
//! A continuous backup consists of many files, whose names say which part of a database's history they hold.
//! age detects changes to a file's content, but does not authenticate the file's author or name. So an
//! attacker with write access to the storage could swap two files. The attacker could also add a forged file,
//! because encrypting needs only the public key. Either attack could make a restore return wrong data.
//!
//! So in a continuous backup, the plaintext of each file ends with a *seal*. For each identity, the seal has
//! a *tag*: an HMAC of the file's *label*, with the identity as the key. The label is the file's name,
//! together with the database name if the file belongs to one database. A reader computes the tags for the
//! label that it expects, and accepts the file only if one of them is in the seal. A forger cannot compute a
//! tag, and a swapped file has the tags of a different label.
//!
//! The HMAC need not cover the content. The seal is inside the encrypted data, so an attacker without an
//! identity cannot read a tag and copy it into a forged file. Nor can the attacker change the content of a
//! sealed file, because age detects that.
//!
//! Two backups that use the same key can have files with the same label, so tags alone would not detect a
//! file that was copied from one backup to the other. Each backup therefore has a random *backup id*
//! ([`BackupId`]), which is the same in all its seals. A reader refuses a file whose id differs from that of
//! the backup. A seal without an id is valid too.
//!
//! # Format
//!
//! Small text files, such as the list of databases, are stored in age's ASCII armor. Files with database
//! pages are compressed with LZ4, and their seal is in an LZ4 skippable frame, which decompression tools
//! ignore.
//!
//! ```text
//! text file     content, seal
//! LZ4 file      content, u32 0x184d2a51, u32 size of the seal, seal    (little-endian)
//! seal          "\n", one tag for each identity, optional backup id
//! tag           first 16 bytes of HMAC-SHA256(identity as text, label), in hexadecimal
//! backup id     "@", 31 random hexadecimal digits
//! ```

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use age::armor::{ArmoredReader, ArmoredWriter, Format};
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, NoCallbacks};
use anyhow::{Context, Result, anyhow, bail};
use ring::hmac;
use ring::rand::{SystemRandom, generate};

/// The first bytes of an age file, in the binary format and in ASCII armor.
const BEGINNINGS: [&str; 2] = ["age-encryption.org/", "-----BEGIN AGE ENCRYPTED FILE"];
/// The prefix of an age identity.
const SECRET: &str = "AGE-SECRET-KEY-";
/// Maximum number of bytes that are read from a key file.
const KEY_FILE_SIZE_MAX: u64 = 1 << 20;
const IDENTITIES_MAX: usize = 64;
/// Size of a buffer that holds the header of any encrypted file. A post-quantum recipient takes about 1,600
/// bytes of the header.
const HEADER_BUFFER_SIZE: usize = IDENTITIES_MAX * 2048;
/// Length of one tag of a seal, in characters.
const TAG_SIZE: usize = 32;
/// Magic number of the LZ4 skippable frame that holds a seal, and the size of that frame's header.
const SEAL_FRAME: u32 = 0x184d_2a51;
const SEAL_FRAME_SIZE: u64 = 8;

/// Option with the key of a backup.
#[derive(clap::Args)]
pub struct KeyArgument {
    /// File with the secret key that encrypts and decrypts the backup. Create the file with `age-keygen -o
    /// FILE`, which is part of the encryption tool age. If the file contains several keys, new backup files
    /// are encrypted so that any one of the keys can decrypt them.
    #[arg(long, value_name = "FILE")]
    encryption_key: Option<PathBuf>,
}

impl KeyArgument {
    /// Reads the key file, if the option was given. The key lives until the process exits.
    pub fn load(&self) -> Result<Option<&'static EncryptionKey>> {
        self.encryption_key.as_deref().map(EncryptionKey::read).transpose()
    }
}

/// The age identities from a key file.
pub struct EncryptionKey {
    /// Path of the key file, for error messages.
    name: String,
    file: IdentityFile<NoCallbacks>,
    identities: Vec<Box<dyn Identity + Send + Sync>>,
    seal_keys: Vec<hmac::Key>,
}

/// A reader for the content of a file, which decrypts the file if it is encrypted.
pub type Plaintext = Box<dyn Read + Send>;

/// The random id of an encrypted continuous backup. It is part of each seal, and distinguishes the backup's
/// files from those of another backup with the same key.
///
/// The id is optional. In a seal, it takes the place of one more tag, and so has the length of a tag.
pub type BackupId = [u8; TAG_SIZE];

/// Generates the id for a new backup.
pub fn new_backup_id() -> Result<BackupId> {
    let random = generate::<BackupId>(&SystemRandom::new())
        .map_err(|_| anyhow!("the operating system provides no random numbers"))?;
    let mut backup_id = random.expose().map(|byte| b"0123456789abcdef"[usize::from(byte % 16)]);
    backup_id[0] = b'@';
    Ok(backup_id)
}

/// Returns "encrypted" or "not encrypted", for messages.
pub fn describe(is_encrypted: bool) -> &'static str {
    if is_encrypted { "encrypted" } else { "not encrypted" }
}

/// Fails if `name`, which is about to get unencrypted data, ends in `.age` or is a symbolic link to such a
/// name. The error ends with `remedy`.
pub fn refuse_age_name(name: &Path, remedy: &str) -> Result<()> {
    for path in [name, &std::fs::canonicalize(name).or_else(|_| name.read_link()).unwrap_or_default()] {
        if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("age")) {
            bail!("{} would not be encrypted, in spite of its name. {remedy}", path.display());
        }
    }
    Ok(())
}

/// Returns whether `file` starts with the header of an age file.
pub fn is_encrypted(file: &File) -> bool {
    let mut start = [0; 32];
    file.read_exact_at(&mut start, 0).is_ok()
        && BEGINNINGS.iter().any(|beginning| start.starts_with(beginning.as_bytes()))
}

/// Describes what is wrong with a line of a key file that is not a valid identity. The description does not
/// quote the line, which may be secret.
fn mistake(line: &str) -> &'static str {
    match line {
        _ if BEGINNINGS.iter().any(|beginning| line.starts_with(beginning)) => {
            "is encrypted, as with a passphrase. Decrypt it first: age --decrypt -o NEW FILE"
        }
        _ if line.starts_with("age1") || line.starts_with("Public key:") => {
            "is a public key (a recipient). A backup also reads its own files, so it needs the secret key"
        }
        _ if line.starts_with("ssh-") || line.contains("OPENSSH") => "is an SSH key, which is not supported",
        _ if line.starts_with("-----BEGIN") => "is a key or certificate in PEM, as for --key and --cert",
        _ if line.starts_with("AGE-PLUGIN-") => "is the identity of a plugin, which is not supported",
        _ if line.starts_with(SECRET) => "is an identity with a wrong or missing character",
        _ => "is not an age identity (a secret key)",
    }
}

impl EncryptionKey {
    /// Reads the identities from the key file at `path`, which may be a pipe. The key lives until the process
    /// exits.
    pub fn read(path: &Path) -> Result<&'static EncryptionKey> {
        let name = path.display().to_string();
        if name.contains(SECRET) {
            bail!("--encryption-key takes the name of a file, not the key itself");
        }
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(KEY_FILE_SIZE_MAX).read_to_end(&mut bytes));
        read.with_context(|| format!("cannot read the encryption key {name}"))?;
        let refusal = |problem: &str| {
            anyhow!(
                "the encryption key {name} {problem}. An identity is a line that begins with {SECRET}, as \
                 `age-keygen -o FILE` writes it"
            )
        };
        // If the file has a byte order mark, `decode` switches to that encoding, including UTF-16.
        let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
        let lines = (1..).zip(text.lines().map(str::trim));
        let mut secrets = Vec::new();
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            if IdentityFile::from_buffer(line.as_bytes()).is_err() {
                return Err(refusal(&format!("cannot be used: line {number} {}", mistake(line))));
            }
            secrets.push(line);
        }
        if !(1..=IDENTITIES_MAX).contains(&secrets.len()) {
            return Err(refusal(&format!(
                "has {} identities, and needs 1 to {IDENTITIES_MAX}",
                secrets.len()
            )));
        }
        let text = secrets.join("\n");
        let parse = || IdentityFile::from_buffer(text.as_bytes());
        let identities = parse()?.into_identities()?;
        let seal_key = |secret: &&str| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let seal_keys = secrets.iter().map(seal_key).collect();
        Ok(Box::leak(Box::new(EncryptionKey { name, file: parse()?, identities, seal_keys })))
    }

    /// Returns whether the key has more than one identity, as it does during a key rotation.
    pub fn has_several(&self) -> bool {
        self.identities.len() > 1
    }

    /// Fails if the key can only be used to decrypt. age cannot encrypt one file to both post-quantum and
    /// classical identities.
    pub fn check_encrypts(&self) -> Result<()> {
        self.encrypt(io::sink()).map(drop).map_err(|_| {
            anyhow!(
                "the encryption key {} mixes post-quantum identities with others: keep one kind",
                self.name
            )
        })
    }

    /// Returns a writer that encrypts into `out`, without a seal. The caller must call `finish` on the writer
    /// to complete the file.
    pub fn encrypt<W: Write>(&self, out: W) -> io::Result<StreamWriter<W>> {
        let encryptor = self.file.to_recipients().and_then(|recipients| {
            Encryptor::with_recipients(recipients.iter().map(|recipient| &**recipient as _))
        });
        encryptor.map_err(io::Error::other)?.wrap_output(out)
    }

    /// Returns a reader that decrypts `from`, which may be binary or in ASCII armor. Checks no seal.
    pub fn decrypt_any<R: Read>(&self, from: R) -> io::Result<impl Read + use<R>> {
        self.decrypt(ArmoredReader::new(from))
    }

    fn decrypt<R: BufRead>(&self, from: R) -> io::Result<StreamReader<R>> {
        let identities = self.identities.iter().map(|identity| &**identity as _);
        let opened = Decryptor::new_buffered(from).and_then(|file| file.decrypt(identities));
        opened.map_err(|error| match error {
            DecryptError::NoMatchingKeys => {
                io::Error::other(format!("it is encrypted with another key than {}", self.name))
            }
            DecryptError::Io(error) if error.raw_os_error().is_some() => error,
            _ => io::Error::other("it is not encrypted, or its beginning was changed"),
        })
    }

    fn tags(&self, label: &str) -> impl Iterator<Item = String> {
        let tag = |key| hex::encode(&hmac::sign(key, label.as_bytes()).as_ref()[..TAG_SIZE / 2]);
        self.seal_keys.iter().map(tag)
    }

    fn seal(&self, label: &str, backup_id: Option<BackupId>) -> String {
        let backup_id = backup_id.map(|backup_id| String::from_utf8_lossy(&backup_id).into_owned());
        // Released readers look for the seal within the size of `IDENTITIES_MAX` tags. So a key with that
        // many identities leaves no room for the backup id, and its files are written without one.
        format!("\n{}", self.tags(label).chain(backup_id).take(IDENTITIES_MAX).collect::<String>())
    }

    /// Finds the seal at the end of `bytes`, and checks it against `label`. Returns the offset of the seal,
    /// and the backup id if the seal has one.
    fn find_seal(&self, label: &str, bytes: &[u8]) -> io::Result<(usize, Option<BackupId>)> {
        let is_right = |start: &usize| {
            let found = || bytes[start + 1..].chunks(TAG_SIZE);
            self.tags(label).any(|own| found().any(|tag| tag == own.as_bytes()))
        };
        let problem = "it was written under another name, for another database, or not by this backup";
        let start =
            memchr::memrchr(b'\n', bytes).filter(is_right).ok_or_else(|| io::Error::other(problem))?;
        Ok((start, bytes.last_chunk().copied().filter(|backup_id: &BackupId| backup_id[0] == b'@')))
    }

    /// Returns whether a file that an [`EncryptingSink`] has written is encrypted to each identity of this
    /// key. That is not so if an identity was added later. Leaves `file` at its start.
    pub fn is_for_all_identities(&self, mut file: &File) -> io::Result<bool> {
        for identity in &self.identities {
            let decryptor = Decryptor::new_buffered(BufReader::new(file));
            let opens = decryptor.and_then(|file| file.decrypt(std::iter::once(&**identity as _))).is_ok();
            file.rewind()?;
            if !opens {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Appends the seal for `label` and `backup_id` to `text`, and encrypts the result in ASCII armor.
    pub fn encrypt_text(&self, label: &str, backup_id: Option<BackupId>, text: &str) -> io::Result<String> {
        let mut out = self.encrypt(ArmoredWriter::wrap_output(Vec::new(), Format::AsciiArmor)?)?;
        write!(out, "{text}{}", self.seal(label, backup_id))?;
        String::from_utf8(out.finish()?.finish()?).map_err(io::Error::other)
    }

    /// Decrypts what [`EncryptionKey::encrypt_text`] has produced, and checks its seal against `label`.
    /// Returns the text and the backup id.
    pub fn decrypt_text(&self, label: &str, from: impl Read) -> io::Result<(String, Option<BackupId>)> {
        let mut text = io::read_to_string(self.decrypt_any(from)?).map_err(changed)?;
        let (size, backup_id) = self.find_seal(label, text.as_bytes())?;
        text.truncate(size);
        Ok((text, backup_id))
    }

    /// Opens a file that an [`EncryptingSink`] has written, and checks its seal against `label`. Returns a
    /// reader for the content without the seal, and the backup id.
    pub fn open_file(&self, label: &str, file: File) -> io::Result<(Plaintext, Option<BackupId>)> {
        let mut from = self.decrypt(BufReader::new(file))?;
        let size = from.seek(SeekFrom::End(0)).map_err(changed)?;
        let tail_start = size.saturating_sub((1 + IDENTITIES_MAX * TAG_SIZE) as u64);
        let mut tail = Vec::new();
        from.seek(SeekFrom::Start(tail_start)).and_then(|_| from.read_to_end(&mut tail)).map_err(changed)?;
        let (offset, backup_id) = self.find_seal(label, &tail)?;
        let seal_start = tail_start + offset as u64;
        from.rewind().map_err(changed)?;
        Ok((Box::new(from.take(seal_start.saturating_sub(SEAL_FRAME_SIZE))), backup_id))
    }
}

/// Replaces a decryption error with the message that the file was changed or truncated. Errors of the
/// operating system pass through.
pub fn changed(error: io::Error) -> io::Error {
    if error.raw_os_error().is_some() { error } else { io::Error::other("it was changed or cut off") }
}

/// A writer for a base backup or a change file, which encrypts the data if the backup has a key.
pub enum EncryptingSink {
    Plain(File),
    Encrypted(Box<StreamWriter<BufWriter<File>>>, &'static EncryptionKey),
    Finished,
}

impl EncryptingSink {
    /// Starts to write into the empty `file`.
    pub fn new(file: File, key: Option<&'static EncryptionKey>) -> io::Result<EncryptingSink> {
        let Some(key) = key else { return Ok(EncryptingSink::Plain(file)) };
        // The crate age writes its header at once, and turns an I/O error of that write into text. The buffer
        // defers the write, so that a full disk is still recognised by the kind of its error.
        let file = BufWriter::with_capacity(HEADER_BUFFER_SIZE, file);
        Ok(EncryptingSink::Encrypted(Box::new(key.encrypt(file)?), key))
    }

    /// Completes the file. An encrypted file gets its seal, and can then be opened only with the same
    /// `label`.
    pub fn finish(&mut self, label: &str, backup_id: Option<BackupId>) -> io::Result<()> {
        let EncryptingSink::Encrypted(mut out, key) = std::mem::replace(self, EncryptingSink::Finished)
        else {
            return Ok(());
        };
        let seal = key.seal(label, backup_id);
        out.write_all([SEAL_FRAME, seal.len() as u32].map(u32::to_le_bytes).as_flattened())?;
        out.write_all(seal.as_bytes())?;
        out.finish()?.flush()
    }
}

impl Write for EncryptingSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            EncryptingSink::Plain(file) => file.write(bytes),
            EncryptingSink::Encrypted(out, _) => out.write(bytes),
            EncryptingSink::Finished => Err(io::Error::other("the file is complete")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;

    use super::*;

    #[test]
    fn a_disk_that_is_full_before_the_header_is_written_is_recognised() {
        let identity = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&identity, age::pq::Identity::generate().to_string().expose_secret()).unwrap();
        let key = EncryptionKey::read(identity.path()).unwrap();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let written = EncryptingSink::new(full, Some(key)).and_then(|mut sink| sink.finish("a", None));
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_seal_is_found_wherever_a_chunk_of_age_ends() {
        let identity = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&identity, age::pq::Identity::generate().to_string().expose_secret()).unwrap();
        let key = EncryptionKey::read(identity.path()).unwrap();
        let whole_chunk = (64 << 10) - SEAL_FRAME_SIZE as usize - 1 - TAG_SIZE;
        for size in [0, whole_chunk - 1, whole_chunk, whole_chunk + 1, 64 << 10] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let content = "\n".repeat(size);
            let mut sink = EncryptingSink::new(file.reopen().unwrap(), Some(key)).unwrap();
            sink.write_all(content.as_bytes()).unwrap();
            sink.finish("a", new_backup_id().ok()).unwrap();
            let read = |label| {
                key.open_file(label, file.reopen().unwrap())
                    .and_then(|(content, _)| io::read_to_string(content))
            };
            assert!(read("a").unwrap() == content && read("b").is_err(), "{size}");
        }
    }
}
