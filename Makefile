# The one entry point for people and for continuous integration. `make help` lists what it can do.

PREFIX     ?= /usr/local
LIBDIR     ?= $(PREFIX)/lib
BINDIR     ?= $(PREFIX)/bin
INCLUDEDIR ?= $(PREFIX)/include
MANDIR     ?= $(PREFIX)/share/man
BASHDIR    ?= $(PREFIX)/share/bash-completion/completions
ZSHDIR     ?= $(PREFIX)/share/zsh/site-functions
FISHDIR    ?= $(PREFIX)/share/fish/vendor_completions.d
SYSCONFDIR ?= /etc
DESTDIR    ?=
CARGO      ?= cargo
STATIC     ?= build/static
PORTABLE   ?= build/portable
RELEASE    ?= build/release
PYTEST     ?= build/pytest/bin/pytest
# The allocator of rustc takes huge pages, which saves it most page faults and a tenth of its time.
export MALLOC_CONF ?= thp:always,metadata_thp:always

# What the C API reports (config.rs), and the file name that C releases have had since 1.8.
API_VERSION  := 1.18.7
LIBRARY_FILE := libdqlite.so.0.0.1
STAGE        := $(CURDIR)/build/stage
TARGET_DIR   := $(or $(CARGO_TARGET_DIR),target)
BUILT        := $(TARGET_DIR)/release
WITH_PROGRAM  = $(if $(call is_on,LIBRARIES_ONLY),,yes)
# Byte 4 of an ELF file is 1 for 32 bits and 2 for 64.
POINTER_SIZE  = $$((4 * $$(od -An -tu1 -j4 -N1 $(BUILT)/libdqlite.so)))
# $(call install_template,FILE,FOLDER): writes FILE below LIBDIR from the template of that name in FOLDER.
install_template = sed -e 's|@PREFIX@|$(PREFIX)|' -e 's|@LIBDIR@|$(LIBDIR)|' -e 's|@INCLUDEDIR@|$(INCLUDEDIR)|' \
	-e 's|@VERSION@|$(API_VERSION)|' -e "s|@POINTER_SIZE@|$(POINTER_SIZE)|" $(2)/$(notdir $(1)).in \
	> $(DESTDIR)$(LIBDIR)/$(1) && chmod 644 $(DESTDIR)$(LIBDIR)/$(1)
# $(call protect,LIBRARY): fails if another library of that name would be replaced. With DESTDIR, nothing is.
protect = $(if $(DESTDIR),,@sh packaging/protect-library.sh '$(LIBDIR)/$(1)' '$(REPLACE)')
# $(call is_ours,FILE): a command that succeeds if that library below LIBDIR has our version string.
is_ours = grep -qs @rust- $(DESTDIR)$(LIBDIR)/$(1)
UNITS := dqlite.service dqlite-backup@.service dqlite-mount.service dqlite-mount@.service dqlite-status.service \
	dqlite-status.timer
# $(call is_on,SETTING): not empty if the setting has a value other than 0.
is_on = $(filter-out 0,$($(1)))
# Only the command line chooses, because some systems have the name of the machine in the variable NAME. The scripts
# of the tests must not get it either: they would take it for their own name.
HAS_NAME := $(filter command,$(origin NAME))
unexport NAME
# The tests of `make check`. SINCE= and ALL=1 choose from all of them.
PART          = $(if $(SINCE)$(call is_on,ALL),all,smoke)
MARKERS_smoke := -m smoke
MARKERS_rest  := -m 'not smoke'
WITH_NEXTEST  := PATH="$$PATH:$(CURDIR)/build/cargo-nextest/bin"
CAMPAIGNS = CARGO='$(CARGO)' PYTEST='$(PYTEST)' MAKE='$(MAKE)' python3 -B tests/campaigns.py

# A target is described after its prerequisites. `make help` leaves out the variants, which another line mentions.
DESCRIPTIONS := sed -n 's/^\([a-z0-9-]*\):.*\#\# /\1\t/p' $(lastword $(MAKEFILE_LIST))
VARIANTS     := uninstall install-strip install-cowsql static-library deps-build
.PHONY: $(shell $(DESCRIPTIONS) | cut -f 1)

# ---- Building and installing ----

all: ## Build the shared and the static library, the program and the SQLite extension, optimised (QUICK=1: less so, and sooner; LIBRARIES_ONLY=1)
	@sh packaging/require-rust.sh $(CARGO)
	$(CARGO) build --release $(if $(call is_on,QUICK),--config=packaging/quick.toml -p dqlite) \
		-p dqlite-vfs -p dqlite-preload --lib $(if $(WITH_PROGRAM),-p dqlite-cli --bin dqlite)
ifeq ($(call is_on,QUICK),)
	$(CARGO) rustc --profile library -p dqlite --lib --crate-type cdylib,staticlib
	ln -f $(TARGET_DIR)/library/libdqlite.so $(TARGET_DIR)/library/libdqlite.a $(BUILT)
endif
ifneq ($(WITH_PROGRAM),)
	@$(MAKE) -s --no-print-directory $(BUILT)/dqlite.1
endif

# The program writes its own completion scripts and manual page.
.PHONY: $(BUILT)/dqlite.1
$(BUILT)/dqlite.1:
	for shell in bash zsh fish; do $(BUILT)/dqlite completions $$shell > $(BUILT)/dqlite.$$shell || exit 1; done
	$(BUILT)/dqlite completions --manual > $@

help: ## List the targets
	@$(DESCRIPTIONS) | grep -v $(patsubst %,-e '^%\s',help $(VARIANTS)) | expand -t 16

# Builds nothing, so that it can be run with rights and a PATH of its own.
install: ## Install what `make` has built; `make install-strip` leaves out the symbols; `make uninstall` removes it (DESTDIR=, PREFIX=, LIBDIR=, LIBRARIES_ONLY=1, REPLACE=)
	@test -f $(BUILT)/libdqlite.so || { echo "There is nothing to install yet: run make first." >&2; exit 1; }
	$(call protect,libdqlite.so.0)
ifneq ($(WITH_PROGRAM),)
	@test -f $(BUILT)/dqlite.1 || { echo "The program is not built: run make, or add LIBRARIES_ONLY=1 here too." >&2; exit 1; }
	install -d $(DESTDIR)$(BINDIR) $(DESTDIR)$(MANDIR)/man1 $(DESTDIR)$(BASHDIR) $(DESTDIR)$(ZSHDIR) $(DESTDIR)$(FISHDIR)
	install -m 755 $(BUILT)/dqlite $(DESTDIR)$(BINDIR)/dqlite
	install -m 644 $(BUILT)/dqlite.1 $(DESTDIR)$(MANDIR)/man1/dqlite.1
	ln -sf dqlite $(DESTDIR)$(BINDIR)/dqlite-dir
	ln -sf dqlite.1 $(DESTDIR)$(MANDIR)/man1/dqlite-dir.1
	install -m 644 $(BUILT)/dqlite.bash $(DESTDIR)$(BASHDIR)/dqlite
	install -m 644 $(BUILT)/dqlite.zsh $(DESTDIR)$(ZSHDIR)/_dqlite
	install -m 644 $(BUILT)/dqlite.fish $(DESTDIR)$(FISHDIR)/dqlite.fish
endif
	install -d $(DESTDIR)$(LIBDIR)/pkgconfig $(DESTDIR)$(LIBDIR)/cmake/dqlite $(DESTDIR)$(LIBDIR)/dqlite \
		$(DESTDIR)$(INCLUDEDIR) $(DESTDIR)$(MANDIR)/man3 $(DESTDIR)$(MANDIR)/man5
	install -m 755 $(BUILT)/libdqlite.so $(DESTDIR)$(LIBDIR)/$(LIBRARY_FILE)
	ln -sf $(LIBRARY_FILE) $(DESTDIR)$(LIBDIR)/libdqlite.so.0
	ln -sf libdqlite.so.0 $(DESTDIR)$(LIBDIR)/libdqlite.so
	install -m 644 $(BUILT)/libdqlite.a $(DESTDIR)$(LIBDIR)/libdqlite.a
	install -m 644 $(BUILT)/libdqlite_vfs.so $(DESTDIR)$(LIBDIR)/dqlite/vfs.so
	install -m 644 $(BUILT)/libdqlite_preload.so $(DESTDIR)$(LIBDIR)/dqlite/preload.so
	install -m 644 include/dqlite.h include/dqlite_client.h $(DESTDIR)$(INCLUDEDIR)
	install -m 644 docs/man/libdqlite.3 $(DESTDIR)$(MANDIR)/man3/libdqlite.3
	install -m 644 docs/man/dqlite-data.5 $(DESTDIR)$(MANDIR)/man5/dqlite-data.5
	$(call install_template,pkgconfig/dqlite.pc,pkgconfig)
	$(call install_template,cmake/dqlite/dqlite-config.cmake,packaging/cmake)
	$(call install_template,cmake/dqlite/dqlite-config-version.cmake,packaging/cmake)

install-strip: install ## Install without symbols and debug information
	strip --strip-unneeded $(DESTDIR)$(LIBDIR)/$(LIBRARY_FILE) $(if $(WITH_PROGRAM),$(DESTDIR)$(BINDIR)/dqlite) \
		$(DESTDIR)$(LIBDIR)/dqlite/vfs.so $(DESTDIR)$(LIBDIR)/dqlite/preload.so
	strip --strip-debug $(DESTDIR)$(LIBDIR)/libdqlite.a

cowsql: all ## Also build libcowsql.so.0, which is this library with the interface of cowsql, for Incus; `make install-cowsql` installs it
	@$(MAKE) -s --no-print-directory $(BUILT)/libcowsql.so

$(BUILT)/libcowsql.so: packaging/cowsql/cowsql.c packaging/cowsql/cowsql.h $(BUILT)/libdqlite.a
	$(CC) -O2 -Wall -Wextra $(CPPFLAGS) $(CFLAGS) -Ipackaging/cowsql -Iinclude $$(pkg-config --cflags sqlite3) -shared -fPIC \
		$(LDFLAGS) -Wl,-soname,libcowsql.so.0,--exclude-libs,ALL,--gc-sections,-z,defs,-z,nodelete,-z,relro,-z,now \
		-o $@ $< $(BUILT)/libdqlite.a -Wl,--as-needed $$(pkg-config --libs sqlite3) -lutil -lrt -lpthread -lm -ldl

# Not a part of `install`, because an Incus on this machine would use the library from its next start on.
install-cowsql: ## Install what `make cowsql` has built: libcowsql.so.0, cowsql.h, cowsql.pc (DESTDIR=, PREFIX=, LIBDIR=, REPLACE=)
	@test -f $(BUILT)/libcowsql.so || { echo "There is nothing to install yet: run make cowsql first." >&2; exit 1; }
	$(call protect,libcowsql.so.0)
	install -d $(DESTDIR)$(LIBDIR)/pkgconfig $(DESTDIR)$(INCLUDEDIR)
	install -m 755 $(BUILT)/libcowsql.so $(DESTDIR)$(LIBDIR)/libcowsql.so.0.0.1
	ln -sf libcowsql.so.0.0.1 $(DESTDIR)$(LIBDIR)/libcowsql.so.0
	ln -sf libcowsql.so.0 $(DESTDIR)$(LIBDIR)/libcowsql.so
	install -m 644 packaging/cowsql/cowsql.h $(DESTDIR)$(INCLUDEDIR)
	$(call install_template,pkgconfig/cowsql.pc,packaging/cowsql)

install-systemd: ## Install the units for systemd, their user, and their settings unless these exist (DESTDIR=, PREFIX=, SYSCONFDIR=)
	install -d $(DESTDIR)$(PREFIX)/lib/systemd/system $(DESTDIR)$(SYSCONFDIR)/default
	install -D -m 644 packaging/systemd/dqlite.sysusers $(DESTDIR)$(PREFIX)/lib/sysusers.d/dqlite.conf
	for unit in $(UNITS); do \
		file=$(DESTDIR)$(PREFIX)/lib/systemd/system/$$unit; \
		sed -e 's|/usr/bin/|$(BINDIR)/|' -e 's|/etc/|$(SYSCONFDIR)/|g' packaging/systemd/$$unit > $$file \
		&& chmod 644 $$file || exit 1; done
	for name in dqlite dqlite-backup dqlite-mount dqlite-status; do file=$(DESTDIR)$(SYSCONFDIR)/default/$$name; \
		[ -e $$file ] || install -m 644 packaging/systemd/$$name.env $$file || exit 1; done

# C dqlite, cowsql and go-dqlite have files of the same names, so each group is removed only if it is ours.
uninstall: ## Remove what the targets above have installed, except for settings and data (DESTDIR=, PREFIX=, LIBDIR=)
	@$(call is_ours,libdqlite.so.0) || $(call is_ours,libcowsql.so.0) || { \
		echo "This library is not installed in $(DESTDIR)$(LIBDIR). Pass the PREFIX= or LIBDIR= of the installation." >&2; exit 1; }
	if $(call is_ours,libcowsql.so.0); then rm -f $(DESTDIR)$(INCLUDEDIR)/cowsql.h \
		$(addprefix $(DESTDIR)$(LIBDIR)/,libcowsql.so libcowsql.so.0 libcowsql.so.0.0.1 pkgconfig/cowsql.pc); fi
	if [ -L $(DESTDIR)$(BINDIR)/dqlite-dir ]; then rm -f $(addprefix $(DESTDIR),$(BINDIR)/dqlite $(BINDIR)/dqlite-dir \
		$(MANDIR)/man1/dqlite.1 $(MANDIR)/man1/dqlite-dir.1 $(BASHDIR)/dqlite $(ZSHDIR)/_dqlite $(FISHDIR)/dqlite.fish \
		$(PREFIX)/lib/sysusers.d/dqlite.conf $(addprefix $(PREFIX)/lib/systemd/system/,$(UNITS))); fi
	if $(call is_ours,libdqlite.so.0); then rm -rf $(addprefix $(DESTDIR),$(INCLUDEDIR)/dqlite.h $(INCLUDEDIR)/dqlite_client.h \
		$(MANDIR)/man3/libdqlite.3 $(MANDIR)/man5/dqlite-data.5) $(addprefix $(DESTDIR)$(LIBDIR)/,libdqlite.a libdqlite.so \
		libdqlite.so.0 $(LIBRARY_FILE) pkgconfig/dqlite.pc cmake/dqlite dqlite/vfs.so dqlite/preload.so); fi

stage: cowsql ## Build, and install into build/stage, to try it without changing the system (QUICK=1)
	@$(MAKE) -s --no-print-directory install install-cowsql DESTDIR= PREFIX=$(STAGE) LIBDIR=$(STAGE)/lib \
		BINDIR=$(STAGE)/bin INCLUDEDIR=$(STAGE)/include MANDIR=$(STAGE)/share/man

# ---- Packages ----

static-library: ## Build libdqlite.a for static programs with musl, with headers and dqlite.pc, into build/static (STATIC=)
	@CARGO='$(CARGO)' sh packaging/musl/build.sh library $(STATIC)
	install -d $(STATIC)/include $(STATIC)/lib/pkgconfig
	install -m 644 include/dqlite.h include/dqlite_client.h $(STATIC)/include
	sed -e 's|@PREFIX@|$(abspath $(STATIC))|' -e 's|@LIBDIR@|$${prefix}/lib|' -e 's|@INCLUDEDIR@|$${prefix}/include|' \
		-e 's|@VERSION@|$(API_VERSION)|' -e '/\.private:/d' -e '/^Libs:/s/$$/ -lsqlite3/' pkgconfig/dqlite.pc.in \
		> $(STATIC)/lib/pkgconfig/dqlite.pc

static-program: ## Build the program as one static file with musl and SQLite; `make static-library` builds libdqlite.a for musl (STATIC=)
	@CARGO='$(CARGO)' sh packaging/musl/build.sh program $(STATIC)

portable: ## Build a Python wheel and an archive with the program, the extension and the preloaded library, for machines without a compiler (PORTABLE=)
	@sh packaging/require-rust.sh $(CARGO)
	@CARGO='$(CARGO)' sh packaging/portable/build.sh '$(PORTABLE)'

deb: ## Build Debian packages into build/deb: libdqlite0, libdqlite-dev, dqlite-tools, dqlite-vfs, libcowsql0, libcowsql-dev
	@sh tests/deps.sh deb
	@sh debian/build.sh

dist: ## Make a Debian source package of the last commit with all crates, in build/deb
	@sh debian/dist.sh

release: ## Build all that a release publishes, reproducibly: source and Debian packages, wheel, archive, chart and checksums (RELEASE=)
	@sh tests/deps.sh deb
	@CARGO='$(CARGO)' PORTABLE='$(PORTABLE)' sh packaging/release.sh '$(RELEASE)'

book: ## Make one searchable book of the documentation in build/book/html; needs mdbook (cargo install mdbook --locked)
	@sh docs/book/build.sh

# ---- Demos ----

demo: ## Kill the leader of three nodes three times while clients write over HTTP, and show that nothing is lost
	@NO_SUDO=1 sh tests/deps.sh build
	$(CARGO) build --example demo --example keyvalue
	@$(TARGET_DIR)/debug/examples/demo

demo-django: deps-build stage ## Run an unchanged Django site under gunicorn, and kill the leader ten times while people log in and post
	@python3 -m venv build/django && build/django/bin/pip -q --disable-pip-version-check install -r examples/django/requirements.txt
	@build/django/bin/python examples/django/demo.py build/stage/bin/dqlite

demo-mount: deps-build stage ## Run an unchanged Gitea on one of two machines, and kill and cut off that machine while people open issues (GITEA=)
	@GITEA='$(GITEA)' python3 examples/mount/gitea_demo.py build/stage/bin/dqlite

demo-c: deps-build stage ## Run a small C program with a database inside, kill it, and show that the data is still there
	@sh examples/c/demo.sh

# ---- Tests and upkeep ----

# One run of cargo for all tests, so that they share one build of each library. Tests open the inside of the library,
# so only the second run of clippy finds unused code.
test: ## Check format and rules of the source, and run the unit tests of all crates and clippy: after each change
	@sh tests/deps.sh download nextest
	$(CARGO) fmt --all --check
	$(WITH_NEXTEST) $(CARGO) nextest run --workspace --lib --bin dqlite --test tidy
	$(CARGO) clippy --quiet --workspace --lib --bins --tests --examples -- -D warnings
	$(CARGO) clippy --quiet -- -D warnings

# The tests build in a directory of their own, so that `make install` never finds one of their builds. Many tests run
# at once, so each wait may take three times as long.
check: ## Run all Rust tests and a system test of each feature, in a quarter of an hour (PART=rest: the other system tests; PART=all: both parts; SINCE=HEAD: those near your changes; ALL=1: the long form)
	$(if $(filter smoke rest all,$(PART)),,$(error PART must be rest, all, or the default, smoke))
	@NO_SUDO=1 sh tests/deps.sh $(if $(filter smoke,$(PART)),smoke,runner)
	@$(WITH_NEXTEST) CARGO='$(CARGO)' CARGO_TARGET_DIR='$(TARGET_DIR)/check' CHECK_PATIENCE=$${CHECK_PATIENCE:-3} \
		$(PYTEST) tests/system --build --numprocesses=auto $(MARKERS_$(PART)) \
		$(if $(call is_on,ALL),--long) $(if $(SINCE),--since='$(SINCE)') $(CHECK_OPTIONS)

campaign: ## Run the long tests of a campaign (NAME=), or single scenarios (ONLY=). With neither, list them (SEED=, MINUTES=)
	+@$(CAMPAIGNS) campaign '$(if $(HAS_NAME),$(NAME))'

bench: ## Measure the tables of docs/reference/performance.md in 18 minutes, or what NAME= or ONLY= chooses; an empty name lists them (UPDATE_DOCS=1)
	+@$(CAMPAIGNS) bench '$(if $(HAS_NAME),$(NAME),$(if $(ONLY),,tables))'

fix: ## Format the code and generate the headers in include
	$(CARGO) fmt --all
	UPDATE_HEADER=1 $(CARGO) test --test tidy header

deps: ## Install what is missing for the build and the tests; `make deps-build` only for the build
	@sh tests/deps.sh

deps-build: ## Install what is missing for the build and the demo: a C compiler, SQLite's header, Rust
	@sh tests/deps.sh build

clean: ## Remove everything that was built
	rm -rf build target
