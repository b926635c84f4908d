// A resolver for the names of pods: the test loads this before the C library of a server.
//
// The file that HOSTS_FILE names has lines of the form `ADDRESS NAME`, and is read at every lookup.
// No name is ever sent to a name server.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **found) {
    typeof(&getaddrinfo) real = dlsym(RTLD_NEXT, "getaddrinfo");
    struct addrinfo numeric = {.ai_flags = AI_NUMERICHOST, .ai_socktype = SOCK_STREAM};
    char address[64], listed[256];
    FILE *hosts = fopen(getenv("HOSTS_FILE"), "re");
    if (!hosts) return EAI_SYSTEM;
    while (name && fscanf(hosts, "%63s %255s", address, listed) == 2) {
        if (strcmp(listed, name) == 0) {
            name = address;
            break;
        }
    }
    fclose(hosts);
    return real(name, service, &numeric, found);
}
