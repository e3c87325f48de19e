package starter;

import org.springframework.boot.test.context.SpringBootTest;

@SpringBootTest(
    classes = WebFluxApplication.class,
    webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT)
class WebFluxOneFilterTest extends OneFilterTest {}
