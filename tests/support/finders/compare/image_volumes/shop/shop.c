// A shop that keeps its orders in the working directory. BUILD is given to the compiler.
//
//   shop STORE serve HOME CREATES [PID_FILE]   answers on port 8000, with the assets in HOME. From
//                                              the build CREATES on, it makes a missing database
//                                              at its start; otherwise at the first order
//   shop STORE closed|open ROW                 adds a developer's row; `open` then ends like a kill
//
// GET /order/ROW takes an order, /order-at-stop/ROW takes it after SIGTERM, and /report says what
// the program reads.
#define _GNU_SOURCE
#include <leveldb/c.h>
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <sqlite3.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { BROKEN_BUILD = 4, BOOT_S = 3, PORT = 8000 };

static const char *store;
static sqlite3 *sqlite;
static leveldb_t *leveldb;
static char memory[4096];  // one order on each line
static bool is_unsaved;
static char *error;  // the database's first
static char order_at_stop[64];
static struct timespec started;

static bool uses(const char *name) { return strncmp(store, name, strlen(name)) == 0; }

static bool exists(const char *path) { return access(path, F_OK) == 0; }

static void write_file(const char *path, const char *mode, const char *text) {
    FILE *file = fopen(path, mode);
    if (!file || fputs(text, file) < 0 || fclose(file)) {
        perror(path);
        exit(1);
    }
}

static void read_file(const char *path, char *text, size_t size) {
    FILE *file = fopen(path, "r");
    text[file ? fread(text, 1, size - 1, file) : 0] = 0;
    if (file) fclose(file);
}

static int print_row(void *out, int count, char **values, char **names) {
    fprintf(out, "%s=%s\n", names[0], values[0]);
    return 0;
}

static void sql(const char *statement, FILE *out) {
    if (!error) sqlite3_exec(sqlite, statement, out ? print_row : NULL, out, &error);
}

static void open_database(bool creates) {
    if (sqlite || leveldb || error) return;
    if (uses("sqlite") && (creates || exists("app.db"))) {
        sqlite3_open("app.db", &sqlite);
        sqlite3_busy_timeout(sqlite, 10000);
        if (uses("sqlite-wal")) sql("pragma journal_mode = wal", NULL);
        sql("create table if not exists orders (row text primary key)", NULL);
    } else if (uses("leveldb") && (creates || exists("CURRENT"))) {
        leveldb_options_t *options = leveldb_options_create();
        leveldb_options_set_create_if_missing(options, true);
        leveldb_options_set_paranoid_checks(options, true);
        leveldb = leveldb_open(options, ".", &error);
        if (error && strstr(error, "LOCK")) {
            fprintf(stderr, "%s\n", error);
            exit(1);
        }
    }
}

static void close_database(void) {
    if (sqlite) sqlite3_close(sqlite);
    if (leveldb) leveldb_close(leveldb);
    if (is_unsaved) {
        write_file("orders.new", "w", memory);
        rename("orders.new", "orders.txt");
    }
}

static void add(const char *row) {
    open_database(true);
    if (sqlite) {
        sql(sqlite3_mprintf("insert into orders values (%Q)", row), NULL);
    } else if (leveldb) {
        leveldb_put(leveldb, leveldb_writeoptions_create(), row, strlen(row), "", 0, &error);
    } else if (uses("memory")) {
        strcat(strcat(memory, row), "\n");
        is_unsaved = true;
    }
}

static void print_rows(FILE *out) {
    open_database(false);
    if (sqlite) {
        sql("select integrity_check as error from pragma_integrity_check where error != 'ok'", out);
        sql("select row from orders", out);
    } else if (leveldb) {
        leveldb_iterator_t *rows = leveldb_create_iterator(leveldb, leveldb_readoptions_create());
        for (leveldb_iter_seek_to_first(rows); leveldb_iter_valid(rows); leveldb_iter_next(rows)) {
            size_t size;
            const char *row = leveldb_iter_key(rows, &size);
            fprintf(out, "row=%.*s\n", (int)size, row);
        }
        leveldb_iter_get_error(rows, &error);
        leveldb_iter_destroy(rows);
    }
    for (char *row = memory, *end; (end = strchr(row, '\n')); row = end + 1)
        fprintf(out, "row=%.*s\n", (int)(end - row), row);
}

// Each asset ends with the number of its build.
static void print_asset(FILE *out, const char *home, const char *name) {
    char path[256];
    snprintf(path, sizeof path, "%s/%s", home, name);
    FILE *file = fopen(path, "r");
    if (!file) return;
    fseek(file, -1, SEEK_END);
    fprintf(out, "%s=%c\n", name, fgetc(file));
    fclose(file);
}

static void answer(int connection, const char *home) {
    char request[4096] = "", row[64];
    struct pollfd readable = {connection, POLLIN};
    if (poll(&readable, 1, 1000) == 1) recv(connection, request, sizeof request - 1, 0);
    FILE *out = fdopen(connection, "w");
    fputs("HTTP/1.0 200 OK\r\n\r\n", out);
    sscanf(request, "GET /order-at-stop/%63s", order_at_stop);
    if (sscanf(request, "GET /order/%63s", row) == 1) add(row);
    if (strstr(request, "GET /report ") == request) {
        print_rows(out);
        print_asset(out, home, "page.html");
        print_asset(out, home, "logo.png");
        fprintf(out, "shop=%d\nprocess=%ld.%ld\n", BUILD, started.tv_sec, started.tv_nsec);
    }
    if (error) fprintf(out, "error=%s\n", error);
    fputs("end=\n", out);
    fclose(out);
}

static void interrupt(int number) {}

static void answer_until_stop(const char *home) {
    struct sockaddr_in address = {AF_INET, htons(PORT)};
    struct pollfd listener = {socket(AF_INET, SOCK_STREAM, 0), POLLIN};
    int yes = 1;
    setsockopt(listener.fd, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
    if (bind(listener.fd, (struct sockaddr *)&address, sizeof address) || listen(listener.fd, 64)) {
        perror("listen");
        exit(1);
    }
    sigset_t none;
    sigemptyset(&none);
    while (ppoll(&listener, 1, NULL, &none) == 1) {
        int connection = accept(listener.fd, NULL, NULL);
        if (connection >= 0) answer(connection, home);
    }
}

static int serve(const char *home, bool creates, const char *pid_file) {
    sigset_t stop;  // it is taken only between requests
    sigemptyset(&stop);
    sigaddset(&stop, SIGTERM);
    sigprocmask(SIG_BLOCK, &stop, NULL);
    signal(SIGTERM, interrupt);
    signal(SIGPIPE, SIG_IGN);
    clock_gettime(CLOCK_REALTIME, &started);
    if (pid_file && getenv("CHECKS_FILES") && exists(pid_file)) {
        fprintf(stderr, "A server is already running. Check %s.\n", pid_file);
        return 1;
    }
    if (pid_file) write_file(pid_file, "w", "1\n");
    if (BUILD == BROKEN_BUILD) {
        write_file("crash.log", "a", "cannot start\n");
        return 1;
    }
    open_database(creates);
    if (uses("memory")) {
        read_file("orders.txt", memory, sizeof memory);
        is_unsaved = creates;
    }
    sleep(BOOT_S);  // so that visitors notice an update that stops first
    answer_until_stop(home);
    if (*order_at_stop) add(order_at_stop);
    close_database();
    if (pid_file) unlink(pid_file);
    return 0;
}

static int develop(const char *row, bool closes) {
    add(row);
    if (closes || uses("memory")) {
        close_database();
    } else if (uses("sqlite-journal")) {  // only an unfinished transaction leaves a journal
        sql("begin; delete from orders", NULL);
        sqlite3_db_cacheflush(sqlite);
    }
    if (error) fprintf(stderr, "%s\n", error);
    _exit(error != NULL);
}

int main(int count, char **words) {
    store = words[1];
    if (strcmp(words[2], "serve") == 0) return serve(words[3], BUILD >= atoi(words[4]), words[5]);
    return develop(words[3], strcmp(words[2], "closed") == 0);
}
