/* Lets the unwinder in the static library find its tables, so that a panic stops a node and not the host.
 *
 * The unwinder looks for the segment PT_GNU_EH_FRAME, which a program lacks if musl-gcc has linked it.
 * build.sh makes the unwinder call the function below in place of dl_iterate_phdr. It adds such a segment,
 * without the optional index: the unwinder then searches .eh_frame from its beginning.
 * The formats are in the Linux Standard Base, "Exception Frames". */
#define _GNU_SOURCE
#include <link.h>
#include <pthread.h>
#include <stdint.h>
#include <string.h>

typedef int visitor(struct dl_phdr_info *, size_t, void *);

/* This file is the first of the library, so its records begin here. */
__asm__(".pushsection .eh_frame, \"a\"\n"
        ".hidden first_record\n"
        "first_record:\n"
        ".popsection");
extern const unsigned char first_record[] __attribute__((visibility("hidden")));

enum { ABSOLUTE = 0x00, OMITTED = 0xff };

/* The content of the segment. */
static struct __attribute__((packed)) {
	uint8_t version, records_encoding, count_encoding, index_encoding;
	const unsigned char *records;
} header = {1, ABSOLUTE, OMITTED, OMITTED, NULL};

static uint32_t word_at(const unsigned char *place)
{
	uint32_t word;
	memcpy(&word, place, sizeof word);
	return word;
}

/* Finds the earliest record that the library needs. The linker merges equal common records (CIEs), so that
 * may be one of another object. A record begins with its length and the distance back to its CIE. */
static void find_records(void)
{
	header.records = first_record;
	for (const unsigned char *record = first_record; word_at(record) != 0; record += 4 + word_at(record)) {
		const unsigned char *common = record + 4 - word_at(record + 4);
		if (common < header.records) {
			header.records = common;
		}
	}
}

struct request {
	visitor *visit;
	void *argument;
};

static int visit_with_tables(struct dl_phdr_info *object, size_t size, void *argument)
{
	static pthread_once_t once = PTHREAD_ONCE_INIT;
	const struct request *request = argument;
	int is_ours = 0, has_tables = 0;
	for (int i = 0; i < object->dlpi_phnum; i++) {
		const ElfW(Phdr) *segment = &object->dlpi_phdr[i];
		uintptr_t offset = (uintptr_t)&header - object->dlpi_addr - segment->p_vaddr;
		is_ours |= segment->p_type == PT_LOAD && offset < segment->p_memsz;
		has_tables |= segment->p_type == PT_GNU_EH_FRAME;
	}
	if (has_tables || !is_ours) {
		return request->visit(object, size, request->argument);
	}
	pthread_once(&once, find_records);
	ElfW(Phdr) segments[object->dlpi_phnum + 1];
	memcpy(segments, object->dlpi_phdr, object->dlpi_phnum * sizeof *segments);
	segments[object->dlpi_phnum] = (ElfW(Phdr)){
	    .p_type = PT_GNU_EH_FRAME,
	    .p_vaddr = (uintptr_t)&header - object->dlpi_addr,
	    .p_memsz = sizeof header,
	};
	struct dl_phdr_info extended = *object;
	extended.dlpi_phdr = segments;
	extended.dlpi_phnum++;
	return request->visit(&extended, sizeof extended, request->argument);
}

int iterate_with_unwind_tables(visitor *visit, void *argument)
{
	struct request request = {visit, argument};
	return dl_iterate_phdr(visit_with_tables, &request);
}
