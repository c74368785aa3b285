// Rust's standard library, and so blake3 and iroh, import this function from a DLL that Wine 8 lacks.

#include <windows.h>

// This header needs the one above.
#include <ntsecapi.h>

BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T size) { return RtlGenRandom(data, (ULONG)size); }
