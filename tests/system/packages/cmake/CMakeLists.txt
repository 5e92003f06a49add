cmake_minimum_required(VERSION 3.19)
project(host C)

find_package(dqlite ${WANTED} REQUIRED)
# A project and its parts may each look for it.
find_package(dqlite REQUIRED)

add_executable(shared ../../../../examples/c/host.c)
target_link_libraries(shared PRIVATE dqlite::dqlite)
add_executable(static ../../../../examples/c/host.c)
target_link_libraries(static PRIVATE dqlite::static)
