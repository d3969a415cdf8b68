// Makes lookups of names below `unanswered.test` block and then fail, as with a name server that never answers.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>
#include <unistd.h>

enum { RESOLVER_TIMEOUT_SECONDS = 90 };

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **results) {
    if (name && strstr(name, ".unanswered.test")) {
        sleep(RESOLVER_TIMEOUT_SECONDS);
        return EAI_AGAIN;
    }
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    return real(name, service, hints, results);
}
